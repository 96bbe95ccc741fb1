"""The in-memory view of the Raft log.

The log is a sequence of entries, each identified by its index and the term in which a leader
created it. If two logs contain an entry with the same index and term, they are identical up to that
entry (the Log Matching property, Raft 5.3).

Consensus needs the term of every entry, but the payloads of recent entries only: those that are not
yet stored, applied or sent. The log therefore keeps two structures in memory. The *runs* record
the index at which each term starts, which takes a few numbers even for millions of entries. The
*tail* holds the newest entries in full. Older entries are read from disk through a callback.

Five indexes describe the state of the log:

- `base`: the last entry that was compacted or replaced by a snapshot
- `applied`: the last entry applied to the state machine
- `committed`: the last entry known to be committed
- `stored`: the last entry that is durable on this node
- `last`: the last entry

Invariants: base <= applied <= committed <= last, and applied <= stored <= last.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence

from raftsql.raft.messages import ORIGIN, Entry, EntryKind, Position

ReadEntries = Callable[[int, int, int], Sequence[Entry]]
"""A callback `(first, last, max_bytes)` that reads entries from disk and returns at least one."""


def read_nothing(first: int, last: int, max_bytes: int) -> Sequence[Entry]:
    """Fail on any read. This is the default callback, for a log with no entries on disk."""
    raise AssertionError(f"entries {first}..{last} are neither in memory nor on disk")


class Log:
    """The entries that follow `base`. Only the newest entries are held in memory."""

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
        """Initialize the view of a log on disk.

        `runs` lists the position of the first entry of each term after `base`.
        """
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
        assert base.index <= self.applied <= last_index, "applied index is outside the log"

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

    def contains(self, position: Position) -> bool:
        """Return whether the log has an entry with this index and term (Raft 5.3)."""
        return self.term(position.index) == position.term

    def up_to_date(self, other: Position) -> bool:
        """Return whether a log that ends at `other` is at least as up to date as this log.

        Raft 5.4.1 defines the comparison.
        """
        return (other.term, other.index) >= (self.last.term, self.last.index)

    def newest_at_most(self, limit: Position) -> Position:
        """Return the last position whose index and term do not exceed those of `limit`.

        Leaders and followers call this method to skip whole terms when resolving a log conflict.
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
        """Append entries, and return whether any of them is a membership entry."""
        index, term, size = self.last.index, self.last.term, 0
        has_membership = False
        for entry in entries:
            index += 1
            assert entry.index == index, "entry indexes must be consecutive"
            assert entry.term >= term, "entry terms must not decrease"
            if entry.term != term or not self._run_firsts:
                term = entry.term
                self._run_firsts.append(index)
                self._run_terms.append(term)
            if entry.kind is EntryKind.MEMBERSHIP:
                has_membership = True
            size += len(entry.payload)
        self._tail += entries
        self._tail_bytes += size
        self.last = Position(index, term)
        return has_membership

    def truncate(self, first: int) -> None:
        """Remove the entries from index `first` on, which conflict with the leader's log."""
        assert first > self.committed, (
            f"cannot truncate committed entry {first}: the commit index is {self.committed}"
        )
        assert first > self.base.index, "cannot truncate compacted entries"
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

    def slice(self, first: int, last: int, *, max_bytes: int, max_entries: int) -> Sequence[Entry]:
        """Return the entries from `first` to `last`, limited to `max_bytes` and `max_entries`.

        The first entry is always returned, even if it exceeds `max_bytes`.
        """
        assert self.base.index < first <= last <= self.last.index, f"no entries {first}..{last}"
        last = min(last, first + max_entries - 1)
        if first < self._tail_first:
            return self._read(first, min(last, self._tail_first - 1), max_bytes)
        entries = self._tail[first - self._tail_first : last - self._tail_first + 1]
        if self._tail_bytes <= max_bytes:
            return entries
        size = 0
        for count, entry in enumerate(entries):
            size += len(entry.payload)
            if size > max_bytes and count > 0:
                return entries[:count]
        return entries

    def compact(self, upto: int) -> None:
        """Discard the entries up to and including `upto`, which must be stored and applied."""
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

    def exceeds(self, *, max_bytes: int, max_entries: int) -> bool:
        """Return whether the entries in memory exceed `max_bytes` or `max_entries`."""
        return self._tail_bytes > max_bytes or len(self._tail) > max_entries

    def release_stored(self) -> None:
        """Evict all stored entries from memory, including unapplied ones."""
        self._release(self.stored)

    def trim_tail(self, *, max_bytes: int, max_entries: int) -> None:
        """Evict the oldest entries from memory if the tail exceeds `max_bytes` or `max_entries`.

        Only entries that are both stored and applied are evicted.
        """
        if self._tail_bytes <= max_bytes and len(self._tail) <= max_entries:
            return
        limit = min(self.applied, self.stored)
        size, upto = self._tail_bytes, self._tail_first - 1
        while upto < limit and (
            size > max_bytes // 2 or self.last.index - upto > max(max_entries // 2, 1)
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
        """Discard all entries after installing a snapshot that ends at `base`."""
        assert base.index > self.committed, "snapshot must be newer than the commit index"
        self.base = self.last = base
        self.stored = self.committed = self.applied = base.index
        self._run_firsts, self._run_terms = [], []
        self._tail, self._tail_first, self._tail_bytes = [], base.index + 1, 0
