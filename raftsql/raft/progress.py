"""The position of one follower, and how much may be sent to it.

A follower is in one of three states, each with its own fields:

- `StateProbe`: the leader does not know where the logs part; one append at a time, until an answer;
- `StateReplicate`: the logs agree; appends follow each other without waiting, within the window;
- `StateSnapshot`: the log no longer reaches back far enough; a snapshot is on its way.

Invariant: match < next_index, and all entries up to match are the leader's, durably.
"""

from __future__ import annotations

from collections import deque
from typing import ClassVar

from msgspec import Struct, field

from raftsql.raft.config import Config


class StateProbe(Struct):
    """At most one append is under way."""

    name: ClassVar[str] = "probing"
    asked: bool = False


class StateReplicate(Struct):
    """Appends under way: the last index of each, and its bytes."""

    name: ClassVar[str] = "replicating"
    inflight: deque[tuple[int, int]] = field(default_factory=deque)
    inflight_bytes: int = 0


class StateSnapshot(Struct):
    """A snapshot is being made or sent; `heard_at` is the time of the last sign of progress."""

    name: ClassVar[str] = "shipping"
    heard_at: int


class CatchUp(Struct):
    """A learner's way to a vote, in rounds (thesis 4.2.1): each runs to where the log ended when
    it began. A round shorter than an election timeout shows that the learner keeps up."""

    target: int
    started_at: int
    rounds: int = 1


class Progress(Struct):
    """The leader's knowledge of one peer."""

    next_index: int
    heard_at: int
    match: int = 0
    applied: int = 0
    probe: int = 0
    """The newest probe that the peer answered in this term."""
    appended_probe: int = 0
    """The newest probe that an append carried to it."""
    commit_sent: int = 0
    """The newest commit index that was sent to it."""
    moved_at: int = 0
    """The last time that an append left with none under way, or one was acknowledged."""
    state: StateProbe | StateReplicate | StateSnapshot = field(default_factory=StateProbe)
    is_behind: bool = False
    low_on_disk: bool = False
    catch_up: CatchUp | None = None

    def may_send(self, config: Config) -> bool:
        match self.state:
            case StateReplicate(inflight, size):
                return (
                    len(inflight) < config.inflight_messages_max
                    and size < config.inflight_bytes_max
                )
            case StateProbe(asked):
                return not asked
            case StateSnapshot():
                return False

    def sent(self, last: int, size: int) -> None:
        """Note that an append that ends at `last` leaves."""
        match self.state:
            case StateReplicate(inflight):
                if last >= self.next_index:
                    inflight.append((last, size))
                    self.state.inflight_bytes += size
                    self.next_index = last + 1
            case StateProbe():
                self.state.asked = True
            case StateSnapshot():
                raise AssertionError("no append may leave while a snapshot is on its way")

    def accepted(self, match: int) -> bool:
        """Note that the peer holds everything up to `match`; return whether that is news."""
        news = match > self.match
        if news:
            self.match = match
        match self.state:
            case StateReplicate(inflight):
                while inflight and inflight[0][0] <= match:
                    self.state.inflight_bytes -= inflight.popleft()[1]
            case StateProbe():
                self.replicate()
            case StateSnapshot():
                if news:
                    self.replicate()
        if self.next_index <= self.match:
            self.next_index = self.match + 1
        return news

    def keeps_up(self, last: int, now: int, config: Config) -> bool:
        """Return whether a learner of a log that ends at `last` may become a voter: its round has
        ended in less than an election timeout. Where it took longer, the next round begins."""
        if isinstance(self.state, StateSnapshot) or self.match == 0 or self.is_behind:
            return False
        catch_up = self.catch_up
        if catch_up is None:
            self.catch_up = CatchUp(last, now)
            return False
        # Entries are not enough: the file that one of them restores may still have to come.
        if self.applied < catch_up.target:
            return False
        quick = now - catch_up.started_at <= config.election_ms
        if quick or catch_up.rounds >= config.promote_rounds_max:
            return True
        self.catch_up = CatchUp(last, now, catch_up.rounds + 1)
        return False

    def replicate(self) -> None:
        """Stream entries from `match` on, up to which the logs agree."""
        self.state = StateReplicate()
        self.next_index = self.match + 1

    def probe_from(self, next_index: int) -> None:
        """Probe again after a conflict or a lost append, never below `match`."""
        self.state = StateProbe()
        self.next_index = max(next_index, self.match + 1)

    def send_snapshot(self, now: int) -> None:
        self.state = StateSnapshot(heard_at=now)
