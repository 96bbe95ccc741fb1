"""Tracking of asynchronous disk writes, and of the messages that wait for them.

A node must not send a vote or an acknowledgment until the state behind it is durable. Otherwise a
crash could make the node vote twice in a term, or lose an entry that the leader has counted. The
node keeps running while its disk writes, so it holds each such message until the save completes.
"""

from collections import deque
from collections.abc import Sequence

from raftsql.raft.log import Log
from raftsql.raft.messages import AppendAccepted, Entry, Envelope, HardState, NodeId, Position
from raftsql.raft.ready import Save


class PendingSaves:
    """The saves that a node has issued since it started.

    Saves are numbered from 1 and complete in order. The number `issued + 1` refers to the next
    save, which will contain all state that has changed since the last one.
    """

    __slots__ = (
        "issued", "done", "ends", "hard_state_save", "pending_save", "_unsaved_first", "_reset",
        "_reset_save", "_begun",
    )  # fmt: skip

    def __init__(self, *, unsaved_first: int) -> None:
        """Start with no pending saves.

        `unsaved_first` is the index of the next entry to be appended.
        """
        self.issued = 0
        """The number of the latest save returned in a `Ready`."""
        self.done = 0
        """The number of the latest durable save."""
        self.ends: deque[tuple[int, int]] = deque()
        """The (save number, last log index) of each save in flight, excluding truncated saves."""
        self.hard_state_save = 0
        """The number of the save that contains the current term and vote."""
        self.pending_save = 0
        """The number of the save that makes the current term, vote and whole log durable."""
        self._unsaved_first = unsaved_first
        """The index of the first entry that is not part of any save yet."""
        self._reset: Position | None = None
        """The position to which the next save resets the journal."""
        self._reset_save = 0
        """The number of the latest save that resets the journal."""
        self._begun: deque[tuple[int, int]] = deque()
        """The number and start time of each save in flight."""

    def state_changed(self) -> None:
        self.hard_state_save = self.pending_save = self.issued + 1

    def probe(self) -> None:
        """Request a save, even if there is nothing to save."""
        self.pending_save = self.issued + 1

    def truncated(self, first: int) -> None:
        """Record that the entries from index `first` on were truncated.

        A save in flight that contains truncated entries must not advance the stored index, even if
        the same entries are appended again. The reason is that a later save will overwrite those
        entries.
        """
        self._unsaved_first = min(self._unsaved_first, first)
        self.ends = deque(save for save in self.ends if save[1] < first)

    def reset_log(self, base: Position) -> None:
        """Record that a snapshot has replaced the log, whose base is now `base`."""
        self._reset, self._reset_save = base, self.issued + 1
        self.pending_save = self.issued + 1
        self._unsaved_first = base.index + 1
        self.ends.clear()

    def take(self, *, term: int, vote: NodeId, log: Log, now: int) -> Save:
        """Issue a save with all state and entries that are not part of an earlier save."""
        first, last = self._unsaved_first, log.last.index
        entries: Sequence[Entry] = ()
        if first <= last:
            entries = log.slice(first, last, max_bytes=1 << 62, max_entries=1 << 62)
            assert entries[-1].index == last, "unsaved entries must be in memory"
        state = HardState(term, vote) if self.hard_state_save > self.issued else None
        self.issued += 1
        self.pending_save = self.issued
        save = Save(self.issued, state, entries, self._reset)
        self.ends.append((self.issued, last))
        self._begun.append((self.issued, now))
        self._unsaved_first, self._reset = last + 1, None
        return save

    def finish(self, number: int) -> int:
        """Record that the saves up to `number` are durable.

        Return the highest log index that those saves stored, or 0 if they stored no valid entries.
        """
        assert number <= self.issued, f"save {number} was never issued"
        if number > self.done:
            self.done = number
        while self._begun and self._begun[0][0] <= number:
            self._begun.popleft()
        stored = 0
        while self.ends and self.ends[0][0] <= number:
            stored = max(stored, self.ends.popleft()[1])
        return stored

    @property
    def reset_is_durable(self) -> bool:
        """Whether the journal has been durably reset to the latest installed snapshot."""
        return self._reset_save <= self.done

    def age_ms(self, now: int) -> int:
        """Return the age of the oldest save in flight, or 0."""
        return now - self._begun[0][1] if self._begun else 0


class MessageQueue:
    """A node's outgoing messages. Each message is either ready to send or waiting for a save."""

    __slots__ = ("ready", "held")

    def __init__(self) -> None:
        self.ready: list[Envelope] = []
        self.held: deque[tuple[int, Envelope]] = deque()
        """The (save number, message) pairs that wait for a save, sorted by save number."""

    def hold(self, number: int, envelope: Envelope) -> None:
        if self.held and self._supersedes_last(number, envelope):
            self.held.pop()
        position = len(self.held)
        while position > 0 and self.held[position - 1][0] > number:
            position -= 1
        self.held.insert(position, (number, envelope))

    def _supersedes_last(self, number: int, envelope: Envelope) -> bool:
        """Return whether `envelope` is an acknowledgment that supersedes the last held message."""
        if not isinstance(envelope.message, AppendAccepted):
            return False
        held_number, held = self.held[-1]
        return (
            held_number == number
            and held.target == envelope.target
            and isinstance(held.message, AppendAccepted)
            and held.message.term == envelope.message.term
            and held.message.match <= envelope.message.match
            and held.message.read_sequence <= envelope.message.read_sequence
        )

    def release(self, number: int, term: int) -> list[Envelope]:
        """Return the messages that were waiting for the saves up to `number`.

        Messages from a term other than `term` are dropped.
        """
        released: list[Envelope] = []
        while self.held and self.held[0][0] <= number:
            _, envelope = self.held.popleft()
            if envelope.message.term == term:
                released.append(envelope)
        return released
