"""The replicated state machine of the simulated cluster: append-only lists and client sessions.

A write appends a unique value to the list of a key, and its result is the value's 1-based position
in that list. These positions expose any reordering of writes. The lists are immutable tuples, so a
checkpoint or a snapshot only copies two small dictionaries.
"""

from dataclasses import dataclass, field

from raftsql.raft.membership import Membership, decode
from raftsql.raft.messages import ORIGIN, Entry, EntryKind, Position


@dataclass(slots=True)
class Write:
    """A request to append `value` to the list of `key` exactly once."""

    client: int
    sequence: int
    key: int
    value: int
    padding: int = 0

    def encode(self) -> bytes:
        """Encode the write as the payload of a log entry."""
        text = f"{self.client} {self.sequence} {self.key} {self.value}"
        return text.encode() + b" " * self.padding


@dataclass(slots=True)
class StateMachine:
    """The lists by key, and the last sequence number and result of each session."""

    position: Position = ORIGIN
    membership: Membership = field(default_factory=Membership)
    lists: dict[int, tuple[int, ...]] = field(default_factory=dict)
    sessions: dict[int, tuple[int, int]] = field(default_factory=dict)

    def copy(self) -> StateMachine:
        """Return a copy of the state, for a checkpoint or a snapshot."""
        return StateMachine(self.position, self.membership, dict(self.lists), dict(self.sessions))

    def apply(self, entry: Entry) -> int | None:
        """Apply an entry.

        For a write, return the value's list position, or None if the session has already applied a
        later write.
        """
        assert entry.index == self.position.index + 1, (
            f"applied: entry {entry.index} follows {self.position.index}"
        )
        self.position = Position(entry.index, entry.term)
        if entry.kind is EntryKind.MEMBERSHIP:
            self.membership = decode(entry.payload)
        elif entry.kind is EntryKind.COMMAND:
            return self._write(entry.payload)
        return None

    def _write(self, payload: bytes) -> int | None:
        client, sequence, key, value = map(int, payload.split())
        last, result = self.sessions.get(client, (0, 0))
        if sequence <= last:
            return result if sequence == last else None
        self.lists[key] = (*self.lists.get(key, ()), value)
        position = len(self.lists[key])
        self.sessions[client] = (sequence, position)
        return position
