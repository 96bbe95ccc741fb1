"""An in-memory disk that separates durable state from pending writes."""

from collections import deque
from collections.abc import Sequence

from raftsql.raft.log import Log
from raftsql.raft.messages import ORIGIN, Entry, HardState, Position
from raftsql.raft.ready import Save


class Disk:
    """The term, vote and log that would survive a crash, and the writes in flight."""

    def __init__(self, state: HardState, entries: Sequence[Entry], base: Position = ORIGIN) -> None:
        self.state = state
        self.base = base
        self.entries = list(entries)
        self.writing: deque[Save] = deque()
        self.writes = 0
        """The total number of completed writes."""

    @property
    def last(self) -> int:
        """The index of the last durable entry."""
        return self.base.index + len(self.entries)

    def write(self, save: Save) -> None:
        """Queue a write, which becomes durable on `sync`."""
        self.writing.append(save)

    def sync(self) -> int:
        """Make the oldest pending write durable, and return its number."""
        save = self.writing.popleft()
        self.writes += 1
        if save.reset is not None:
            self.base, self.entries = save.reset, []
        if save.entries:
            first = save.entries[0].index
            assert self.base.index < first <= self.last + 1, "write leaves a gap in the journal"
            del self.entries[first - self.base.index - 1 :]
            self.entries.extend(save.entries)
        if save.state is not None:
            assert save.state.term >= self.state.term, "stored term must not decrease"
            self.state = save.state
        newest = self.entries[-1].term if self.entries else self.base.term
        assert newest <= self.state.term, "entry term must not exceed the stored term"
        return save.number

    def crash(self) -> None:
        """Discard the pending writes."""
        self.writing.clear()

    def read(self, first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        """Return the durable entries from `first` to `last`, limited to `max_bytes`.

        At least one entry is always returned.
        """
        assert self.base.index < first <= last <= self.last, f"no entries {first}..{last} on disk"
        entries = self.entries[first - self.base.index - 1 : last - self.base.index]
        size = 0
        for count, entry in enumerate(entries):
            size += len(entry.payload)
            if size > max_bytes and count > 0:
                return entries[:count]
        return entries

    def compact(self, upto: int) -> None:
        """Discard the durable entries up to and including `upto`."""
        if upto > self.base.index:
            entry = self.entries[upto - self.base.index - 1]
            del self.entries[: upto - self.base.index]
            self.base = Position(upto, entry.term)

    def holds(self, position: Position) -> bool:
        """Return whether the durable log contains `position`, counting the last compacted entry."""
        if position == self.base:
            return True
        offset = position.index - self.base.index - 1
        return 0 <= offset < len(self.entries) and self.entries[offset].term == position.term

    def log(self, applied: Position) -> Log:
        """Return the log for a node that starts with its state machine at `applied`.

        If the journal doesn't contain `applied`, the node crashed between installing a snapshot and
        resetting the journal. The journal is then reset to `applied`.
        """
        if not self.holds(applied):
            self.base, self.entries = applied, []
        runs: list[Position] = []
        for entry in self.entries:
            if not runs or runs[-1].term != entry.term:
                runs.append(Position(entry.index, entry.term))
        return Log(
            base=self.base, runs=runs, last_index=self.last, applied=applied.index, read=self.read
        )
