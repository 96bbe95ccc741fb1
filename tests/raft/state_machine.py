"""A state machine for tests, which records every entry that it applies."""

from collections.abc import Sequence

from raftsql.raft.membership import Membership, decode
from raftsql.raft.messages import ORIGIN, Entry, EntryKind, Position, SnapshotMeta


class Machine:
    """A list of applied entries. Each entry is durable as soon as it is applied."""

    def __init__(
        self, entries: Sequence[Entry] = (), initial_membership: Membership | None = None
    ) -> None:
        """Start with `entries` already applied.

        `initial_membership` is in effect until an entry changes the membership.
        """
        self.entries = list(entries)
        self.initial_membership = Membership() if initial_membership is None else initial_membership

    @property
    def position(self) -> Position:
        """The position of the last applied entry."""
        if not self.entries:
            return ORIGIN
        return Position(self.entries[-1].index, self.entries[-1].term)

    @property
    def membership(self) -> Membership:
        """The membership as of the last applied entry."""
        for entry in reversed(self.entries):
            if entry.kind is EntryKind.MEMBERSHIP:
                return decode(entry.payload)
        return self.initial_membership

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply the next entries."""
        for entry in entries:
            assert entry.index == len(self.entries) + 1, "entries must be applied once, in order"
            self.entries.append(entry)

    def forget_after(self, index: int) -> None:
        """Discard the entries after `index`, to simulate a crash that loses unsynced database
        writes.
        """
        del self.entries[index:]

    def snapshot(self) -> SnapshotMeta:
        """Return the metadata for a snapshot of the current state."""
        return SnapshotMeta(self.position, self.membership.encode())

    def copy(self) -> Machine:
        return Machine(self.entries, self.initial_membership)
