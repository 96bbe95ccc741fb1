"""Tests of `Progress`: appends in flight, acknowledgments and learner catch-up."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from raftsql.raft.config import RaftConfig
from raftsql.raft.progress import Progress, StateProbe, StateReplicate, StateSnapshot

CONFIG = RaftConfig(node=1, cluster=1, max_inflight_messages=3, max_inflight_bytes=100)


class ProgressMachine(RuleBasedStateMachine):
    """Compares `Progress` with a model of the peer, the network and the appends in flight."""

    def __init__(self) -> None:
        super().__init__()
        self.progress = Progress(next_index=11, heard_at=0)
        self.peer = 5
        """The index up to which the peer's log really matches the leader's."""
        self.last = 10
        self.in_flight: list[tuple[int, int]] = []
        """The previous index and last index of each append in flight."""
        self.responses: list[int] = []
        self.window: dict[int, int] = {}

    @rule(count=st.integers(0, 4))
    def propose(self, count: int) -> None:
        self.last += count

    @precondition(lambda self: self.progress.may_send(CONFIG))
    @rule(count=st.integers(0, 4), size=st.integers(0, 80))
    def send(self, count: int, size: int) -> None:
        progress = self.progress
        prev = progress.next_index - 1
        end = min(prev + count, self.last)
        self.in_flight.append((prev, end))
        streaming = isinstance(progress.state, StateReplicate)
        progress.sent(end, size)
        if streaming and end > prev:
            self.window[end] = size
        if streaming:
            assert progress.next_index == end + 1, "pipelining must advance the next index"
        else:
            assert progress.next_index == prev + 1, "a probe must not advance the next index"
            assert not progress.may_send(CONFIG), "only one probe may be in flight"

    @precondition(lambda self: self.in_flight)
    @rule(data=st.data())
    def arrive(self, data: st.DataObject) -> None:
        prev, end = self.in_flight.pop(data.draw(st.integers(0, len(self.in_flight) - 1)))
        if prev <= self.peer:
            self.peer = max(self.peer, end)
            self.responses.append(end)

    @precondition(lambda self: self.responses)
    @rule(data=st.data(), again=st.booleans())
    def response(self, data: st.DataObject, again: bool) -> None:
        position = data.draw(st.integers(0, len(self.responses) - 1))
        match = self.responses[position] if again else self.responses.pop(position)
        before, was_in_snapshot = (
            self.progress.match,
            isinstance(self.progress.state, StateSnapshot),
        )
        advanced = self.progress.accepted(match)
        assert advanced is (match > before)
        for end in [end for end in self.window if end <= match]:
            del self.window[end]
        if was_in_snapshot and not advanced:
            assert isinstance(self.progress.state, StateSnapshot), "stale response ended snapshot"
        else:
            assert isinstance(self.progress.state, StateReplicate)

    @rule(back=st.integers(0, 20))
    def rejected(self, back: int) -> None:
        self.progress.probe_from(self.progress.next_index - back)
        self.window.clear()

    @rule(now=st.integers(0, 9))
    def send_snapshot(self, now: int) -> None:
        self.progress.send_snapshot(now)
        self.window.clear()

    @invariant()
    def next_index_exceeds_match(self) -> None:
        assert self.progress.match < self.progress.next_index

    @invariant()
    def peer_has_matched_entries(self) -> None:
        assert self.progress.match <= self.peer

    @invariant()
    def window_matches_model(self) -> None:
        match self.progress.state:
            case StateReplicate(inflight, size):
                assert size == sum(bytes_ for _, bytes_ in inflight)
                assert dict(inflight) == self.window
                assert len(inflight) <= CONFIG.max_inflight_messages
                full = len(inflight) == CONFIG.max_inflight_messages
                assert self.progress.may_send(CONFIG) is (
                    not full and size < CONFIG.max_inflight_bytes
                )
            case StateProbe(in_flight):
                assert self.progress.may_send(CONFIG) is not in_flight
            case StateSnapshot():
                assert not self.progress.may_send(CONFIG)


TestProgressAgainstAPeer = pytest.mark.slow(ProgressMachine.TestCase)
TestProgressAgainstAPeer.settings = settings(max_examples=100, stateful_step_count=40)


def test_probe_stays_above_match_index() -> None:
    progress = Progress(next_index=10, heard_at=0, match=7)
    progress.probe_from(3)
    assert progress.next_index == 8


def test_accepted_probe_starts_pipelining() -> None:
    progress = Progress(next_index=10, heard_at=0)
    progress.sent(12, 5)
    assert progress.accepted(12)
    assert isinstance(progress.state, StateReplicate)
    assert progress.next_index == 13


def test_new_acknowledgment_ends_snapshot_state() -> None:
    """If a peer acknowledges new entries while a snapshot is pending, the peer is catching up from
    the log and doesn't need the snapshot.
    """
    progress = Progress(next_index=10, heard_at=0, match=2)
    progress.send_snapshot(now=5)
    assert progress.accepted(4)
    assert isinstance(progress.state, StateReplicate)
    assert progress.next_index == 5


def test_empty_append_does_not_use_window() -> None:
    progress = Progress(next_index=10, heard_at=0, match=9, state=StateReplicate())
    progress.sent(9, 0)
    assert progress.state == StateReplicate()


def learner(match: int) -> Progress:
    state = StateReplicate()
    return Progress(next_index=match + 1, heard_at=0, match=match, applied=match, state=state)


def test_learner_is_ready_after_fast_round() -> None:
    progress = learner(match=10)
    assert not progress.is_caught_up(20, 0, CONFIG), "this call only starts the first round"
    progress.accepted(20)
    progress.applied = 19
    assert not progress.is_caught_up(99, CONFIG.election_timeout_ms, CONFIG), (
        "the round ends at the index that was last when it began"
    )
    progress.applied = 20
    assert progress.is_caught_up(99, CONFIG.election_timeout_ms, CONFIG)


def test_slow_learner_is_ready_after_max_rounds() -> None:
    progress = learner(match=1)
    now = rounds = 0
    while not progress.is_caught_up(progress.match + 5, now, CONFIG):
        now += CONFIG.election_timeout_ms + 1
        progress.accepted(progress.match + 5)
        progress.applied = progress.match
        rounds += 1
    assert rounds == CONFIG.max_promote_rounds


def test_learner_awaiting_snapshot_is_not_ready() -> None:
    progress = learner(match=10)
    progress.is_caught_up(10, 0, CONFIG)
    assert progress.is_caught_up(10, 1, CONFIG)
    progress.send_snapshot(now=1)
    assert not progress.is_caught_up(10, 1, CONFIG)
