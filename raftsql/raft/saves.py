"""The saves under way, and the messages that wait for them.

A message that reports something not yet durable is held until the save is done that stores it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from raftsql.raft.log import Log
from raftsql.raft.messages import AppendAccepted, Entry, Envelope, HardState, NodeId, Position
from raftsql.raft.ready import Save


class PendingSaves:
    """The saves of one node since it was started.

    Saves are numbered from 1 and done in order. A message that must not leave before something is
    durable waits for the number of the save that holds it.
    """

    __slots__ = (
        "given", "done", "ends", "state_in", "holding_all", "_unsaved_first", "_reset", "_reset_in",
        "_begun",
    )  # fmt: skip

    def __init__(self, *, unsaved_first: int) -> None:
        """Start with everything durable; the next entry will be the one at `unsaved_first`."""
        self.given = 0
        """The newest save that was given out."""
        self.done = 0
        """The newest save that is durable, as all before it are."""
        self.ends: deque[tuple[int, int]] = deque()
        """Saves under way, each with the last index that it stores; without those whose entries the
        log has taken back."""
        self.state_in = 0
        """The save that holds the present term and vote; above `given` it is the next one."""
        self.holding_all = 0
        """The save after which everything is durable: above `given` while something is in none."""
        self._unsaved_first = unsaved_first
        """The first entry of the log that is in no save."""
        self._reset: Position | None = None
        """The position to which the next save resets the journal."""
        self._reset_in = 0
        """The newest save that resets the journal."""
        self._begun: deque[tuple[int, int]] = deque()
        """Saves under way, each with the time at which it was given out."""

    def state_changed(self) -> None:
        self.state_in = self.holding_all = self.given + 1

    def truncated(self, first: int) -> None:
        """Record that the entries from `first` on were truncated.

        A save under way that holds some of them proves nothing when it is done, not even if the
        same entries come back: the save that takes them away is still to come.
        """
        self._unsaved_first = min(self._unsaved_first, first)
        self.ends = deque(save for save in self.ends if save[1] < first)

    def reset_log(self, base: Position) -> None:
        """Record that a snapshot has emptied the log, which now follows `base`."""
        self._reset, self._reset_in = base, self.given + 1
        self.holding_all = self.given + 1
        self._unsaved_first = base.index + 1
        self.ends.clear()

    def take(self, *, term: int, vote: NodeId, log: Log, now: int) -> Save:
        """Return all that must become durable and is in no save yet."""
        first, last = self._unsaved_first, log.last.index
        entries: Sequence[Entry] = ()
        if first <= last:
            entries = log.slice(first, last, bytes_max=1 << 62, entries_max=1 << 62)
            assert entries[-1].index == last, "unsaved entries are all in memory"
        state = HardState(term, vote) if self.state_in > self.given else None
        self.given += 1
        self.holding_all = self.given
        save = Save(self.given, state, entries, self._reset)
        self.ends.append((self.given, last))
        self._begun.append((self.given, now))
        self._unsaved_first, self._reset = last + 1, None
        return save

    def finish(self, number: int) -> int:
        """Note that this save and all before it are durable; return the last index stored by them,
        or 0."""
        assert number <= self.given, f"save {number} was not given out"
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
        """Whether the journal was reset to the newest installed snapshot."""
        return self._reset_in <= self.done

    @property
    def begun_at(self) -> int | None:
        """The time since which the oldest save under way lasts; None if there is none."""
        return self._begun[0][1] if self._begun else None


class MessageQueue:
    """The messages of a node: those that may leave, and those that wait for a save."""

    __slots__ = ("ready", "held")

    def __init__(self) -> None:
        self.ready: list[Envelope] = []
        self.held: deque[tuple[int, Envelope]] = deque()
        """Messages by the number of the save that they wait for, in its order."""

    def hold(self, number: int, envelope: Envelope) -> None:
        if self.held and self._supersedes_last(number, envelope):
            self.held.pop()
        place = len(self.held)
        while place > 0 and self.held[place - 1][0] > number:
            place -= 1
        self.held.insert(place, (number, envelope))

    def _supersedes_last(self, number: int, envelope: Envelope) -> bool:
        """Return whether an acknowledgement implies the last one that waits for the same save."""
        if not isinstance(envelope.message, AppendAccepted):
            return False
        held_number, held = self.held[-1]
        return (
            held_number == number
            and held.target == envelope.target
            and isinstance(held.message, AppendAccepted)
            and held.message.term == envelope.message.term
            and held.message.match <= envelope.message.match
            and held.message.probe <= envelope.message.probe
        )

    def release(self, number: int, term: int) -> list[Envelope]:
        """Return the messages that waited for save `number`, and drop those of other terms."""
        released: list[Envelope] = []
        while self.held and self.held[0][0] <= number:
            _, envelope = self.held.popleft()
            if envelope.message.term == term:
                released.append(envelope)
        return released

    def drop_acknowledgements(self) -> None:
        """Drop the held acknowledgements: their entries have left the log."""
        self.held = deque(
            held for held in self.held if not isinstance(held[1].message, AppendAccepted)
        )
