"""An in-memory model of a node's journal, which tracks durable state and pending saves.

Saves become durable in the order in which they were issued, each after a delay. A crash keeps a
prefix of the pending saves, and possibly part of the next save. A partial save consists of the
term, the vote and a prefix of the entries. The disk never loses durable data and never reorders
saves.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from random import Random

from raftsql.raft.messages import ORIGIN, Entry, HardState, Position
from raftsql.raft.ready import Save


class Disk:
    """The journal of one node."""

    __slots__ = ("base", "entries", "on_loss", "pending", "state")

    def __init__(self, state: HardState, entries: Sequence[Entry] = ()) -> None:
        self.on_loss: Callable[[Sequence[Entry]], None] = lambda lost: None
        """Hook that receives the durable entries removed by a truncation or a reset."""
        self.state = state
        self.base = ORIGIN
        self.entries = list(entries)
        """The durable entries, starting at index `base.index + 1`."""
        self.pending: deque[Save] = deque()

    @property
    def last(self) -> Position:
        """The position of the last durable entry."""
        if not self.entries:
            return self.base
        return Position(self.entries[-1].index, self.entries[-1].term)

    def holds(self, position: Position) -> bool:
        """Return whether the durable log contains `position`, counting the last compacted entry."""
        return self.term(position.index) == position.term

    def term(self, index: int) -> int | None:
        """Return the term of a durable entry or of the base, or None for any other index."""
        if index == self.base.index:
            return self.base.term
        offset = index - self.base.index - 1
        return self.entries[offset].term if 0 <= offset < len(self.entries) else None

    def runs(self) -> list[Position]:
        """Return the position of the first entry of each term."""
        runs: list[Position] = []
        for entry in self.entries:
            if not runs or runs[-1].term != entry.term:
                runs.append(Position(entry.index, entry.term))
        return runs

    def read(self, first: int, last: int, max_bytes: int) -> list[Entry]:
        """Read entries for the Raft core, and check that all of them are durable."""
        assert self.base.index < first <= last, f"disk: {first}..{last} was read after compaction"
        offset = first - self.base.index - 1
        entries = self.entries[offset : offset + last - first + 1]
        assert len(entries) == last - first + 1, f"disk: {first}..{last} is read but not durable"
        size = 0
        for count, entry in enumerate(entries):
            size += len(entry.payload)
            if size > max_bytes and count:
                return entries[:count]
        return entries

    def finish(self) -> int:
        """Make the oldest pending save durable, and return its number."""
        save = self.pending.popleft()
        self._write(save, len(save.entries))
        return save.number

    def crash(self, rng: Random) -> None:
        """Simulate a power loss, which keeps a random prefix of the pending saves."""
        keep = rng.randrange(len(self.pending) + 1) if self.pending else 0
        for _ in range(keep):
            self.finish()
        if self.pending and rng.random() < 0.5:
            torn = self.pending[0]
            self._write(torn, rng.randrange(len(torn.entries) + 1))
        self.pending.clear()

    def reset(self, base: Position) -> None:
        """Durably replace the log with an empty log that starts after `base`."""
        self.on_loss(self.entries[max(0, base.index - self.base.index) :])
        self.base, self.entries = base, []

    def compact(self, compact_index: int) -> None:
        """Discard the entries up to and including `compact_index`."""
        if compact_index > self.base.index:
            offset = compact_index - self.base.index
            entry = self.entries[offset - 1]
            assert entry.index == compact_index
            self.base = Position(compact_index, entry.term)
            del self.entries[:offset]

    def _write(self, save: Save, count: int) -> None:
        """Make part of `save` durable.

        The term and vote are written first, then any log reset, and then the first `count` entries.
        """
        if save.state is not None:
            assert save.state.term >= self.state.term, "durable: the term decreased"
            if save.state.term == self.state.term and self.state.vote:
                assert save.state.vote == self.state.vote, "durable: the vote changed"
            self.state = save.state
        if save.reset is not None:
            assert save.reset.index >= self.base.index, "durable: the base decreased"
            self.reset(save.reset)
        if not save.entries:
            return
        assert save.entries[-1].term <= self.state.term, (
            "durable: entries were saved before their term"
        )
        offset = bisect_left(self.entries, save.entries[0].index, key=lambda entry: entry.index)
        assert self.base.index + offset + 1 == save.entries[0].index, "durable: the log has a gap"
        if offset < len(self.entries):
            self.on_loss(self.entries[offset:])
        self.entries[offset:] = save.entries[:count]
