"""The log as consensus sees it: the terms of all entries, and the newest entries themselves.

The core must know every entry's term at once, but its payload only for the newest entries: those
not yet stored, not yet applied, or just about to be sent. So the log keeps *runs* (the index at
which each term starts: a handful of numbers for a log of millions) and a *tail* of entries. Older
entries are read back from the disk through a function that the caller gave.

Pointers, always in this order: base <= applied <= committed <= last, applied <= stored <= last.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence

from raftsql.raft.messages import ORIGIN, Entry, EntryKind, Position

ReadEntries = Callable[[int, int, int], Sequence[Entry]]
"""(first, last, bytes_max) -> the stored entries from first on, at least one, last included."""


def read_nothing(first: int, last: int, bytes_max: int) -> Sequence[Entry]:
    """The reader of a log that has nothing on disk."""
    raise AssertionError(f"entries {first}..{last} are neither in memory nor on disk")


class Log:
    """A sequence of entries after `base`, of which the end is in memory."""

    __slots__ = (
        "base", "last", "stored", "committed", "applied",
        "_run_firsts", "_run_terms", "_read", "_tail", "_tail_first", "_tail_bytes",
    )  # fmt: skip

    def __init__(
        self,
        *,
        base: Position = ORIGIN,
        runs: Sequence[Position] = (),
        last_index: int | None = None,
        applied: int | None = None,
        read: ReadEntries = read_nothing,
    ) -> None:
        """Start from the log on disk: `runs` are the first positions of each term after `base`."""
        self.base = base
        self._run_firsts = [run.index for run in runs]
        self._run_terms = [run.term for run in runs]
        last_index = base.index if last_index is None else last_index
        self.last = Position(last_index, runs[-1].term if runs else base.term)
        self.stored = last_index
        self.applied = base.index if applied is None else applied
        self.committed = self.applied
        self._read = read
        self._tail: list[Entry] = []
        self._tail_first = last_index + 1
        self._tail_bytes = 0
        assert base.index <= self.applied <= last_index, "the log must hold the applied entries"

    def term(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None outside the log."""
        if index == self.base.index:
            return self.base.term
        if not self.base.index < index <= self.last.index:
            return None
        if index >= self._tail_first:
            return self._tail[index - self._tail_first].term
        return self._run_terms[bisect_right(self._run_firsts, index) - 1]

    def position(self, index: int) -> Position:
        term = self.term(index)
        assert term is not None, f"entry {index} is not in the log"
        return Position(index, term)

    def holds(self, position: Position) -> bool:
        """Return whether the entry at this index is of this term (Raft 5.3, log matching)."""
        return self.term(position.index) == position.term

    def up_to_date(self, other: Position) -> bool:
        """Return whether a log that ends at `other` is at least as new as this one (Raft 5.4.1)."""
        return (other.term, other.index) >= (self.last.term, self.last.index)

    def newest_at_most(self, limit: Position) -> Position:
        """Return the last position at or below `limit.index` whose term is at most `limit.term`.

        Both sides of a conflict use it, so that each skips whole terms the other can't have.
        """
        index = min(limit.index, self.last.index)
        while index > self.base.index:
            term = self.term(index)
            assert term is not None, "every entry between base and last has a term"
            if term <= limit.term:
                return Position(index, term)
            index = self._run_firsts[bisect_right(self._run_firsts, index) - 1] - 1
        return self.base

    def append(self, entries: Sequence[Entry]) -> bool:
        """Add entries that follow the last one; return whether one of them holds a membership."""
        index, term, size = self.last.index, self.last.term, 0
        found = False
        for entry in entries:
            index += 1
            assert entry.index == index, "entries must follow each other"
            assert entry.term >= term, "terms never fall along a log"
            if entry.term != term or not self._run_firsts:
                term = entry.term
                self._run_firsts.append(index)
                self._run_terms.append(term)
            if entry.kind is EntryKind.MEMBERSHIP:
                found = True
            size += len(entry.payload)
        self._tail += entries
        self._tail_bytes += size
        self.last = Position(index, term)
        return found

    def truncate(self, first: int) -> None:
        """Remove the entry at `first` and all after it: they conflict with the leader's log."""
        assert first > self.committed, (
            f"a committed entry never changes: {first} conflicts, {self.committed} is committed"
        )
        assert first > self.base.index, "entries up to the base are no part of the log"
        if first < self._tail_first:
            self._tail, self._tail_first, self._tail_bytes = [], first, 0
        else:
            dropped = self._tail[first - self._tail_first :]
            del self._tail[first - self._tail_first :]
            self._tail_bytes -= sum(len(entry.payload) for entry in dropped)
        while self._run_firsts and self._run_firsts[-1] >= first:
            del self._run_firsts[-1], self._run_terms[-1]
        last_term = self._run_terms[-1] if self._run_terms else self.base.term
        self.last = Position(first - 1, last_term)
        self.stored = min(self.stored, first - 1)

    def slice(self, first: int, last: int, *, bytes_max: int, entries_max: int) -> Sequence[Entry]:
        """Return entries from `first` to at most `last`: at least one, then as many as fit."""
        assert self.base.index < first <= last <= self.last.index, f"no entries {first}..{last}"
        last = min(last, first + entries_max - 1)
        if first < self._tail_first:
            return self._read(first, min(last, self._tail_first - 1), bytes_max)
        entries = self._tail[first - self._tail_first : last - self._tail_first + 1]
        if self._tail_bytes <= bytes_max:
            return entries
        size = 0
        for count, entry in enumerate(entries):
            size += len(entry.payload)
            if size > bytes_max and count > 0:
                return entries[:count]
        return entries

    def compact(self, upto: int) -> None:
        """Remove the entries up to and including `upto`; only the applied state has them then."""
        assert upto <= self.applied, "only applied entries may be compacted"
        assert upto <= self.stored, "only stored entries may be compacted"
        if upto <= self.base.index:
            return
        self.base = self.position(upto)
        keep = bisect_right(self._run_firsts, upto) - 1
        del self._run_firsts[:keep], self._run_terms[:keep]
        if self.last.index == upto:
            self._run_firsts, self._run_terms = [], []
        else:
            next_term = self.term(upto + 1)
            if next_term == self._run_terms[0]:
                self._run_firsts[0] = upto + 1
            else:
                del self._run_firsts[0], self._run_terms[0]
        self._release(upto)

    def exceeds(self, *, bytes_max: int, entries_max: int) -> bool:
        """Return whether more than this is in memory: entries stay there until they are applied."""
        return self._tail_bytes > bytes_max or len(self._tail) > entries_max

    def release_stored(self) -> None:
        """Release entries from memory that are stored, applied or not: they are read back."""
        self._release(self.stored)

    def trim_tail(self, *, bytes_max: int, entries_max: int) -> None:
        """Release the oldest stored and applied entries from memory when a bound is exceeded."""
        if self._tail_bytes <= bytes_max and len(self._tail) <= entries_max:
            return
        limit = min(self.applied, self.stored)
        size, upto = self._tail_bytes, self._tail_first - 1
        while upto < limit and (
            size > bytes_max // 2 or self.last.index - upto > max(entries_max // 2, 1)
        ):
            upto += 1
            size -= len(self._tail[upto - self._tail_first].payload)
        self._release(upto)

    def _release(self, upto: int) -> None:
        count = min(upto + 1 - self._tail_first, len(self._tail))
        if count > 0:
            self._tail_bytes -= sum(len(entry.payload) for entry in self._tail[:count])
            del self._tail[:count]
            self._tail_first += count
        elif not self._tail:
            self._tail_first = self.last.index + 1

    def reset(self, base: Position) -> None:
        """Empty the log after a snapshot that ends at `base`."""
        assert base.index > self.committed, "a snapshot may only move the log forward"
        self.base = self.last = base
        self.stored = self.committed = self.applied = base.index
        self._run_firsts, self._run_terms = [], []
        self._tail, self._tail_first, self._tail_bytes = [], base.index + 1, 0
