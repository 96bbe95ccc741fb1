"""Leadership transfers while the link of one node is slow, on a virtual clock."""

from contextlib import suppress
from unittest.mock import Mock

import pytest

from raftsql.raft.messages import Envelope
from raftsql.raft.ready import ProposalDropped
from raftsql.replica.handover import Handover, HandoverPhase
from raftsql.replica.interface.group import RaftGroup
from raftsql.replica.preferred_leader import PreferredLeader
from raftsql.replica.write_queue.lock import WriteLock
from tests.raft.helpers import leading
from tests.raft.network import Pattern

STEP_MS = 25


class Subject:
    """Node 1 leads a cluster without databases, in which one node's messages are delayed."""

    def __init__(self, slow_node: int, round_trip_ms: int) -> None:
        self.cluster = leading(1, 2, 3)
        self.scheduler = Mock(transactions={}, is_committing=False)
        self.handovers: list[Handover] = []
        self.failures: list[str] = []
        self._slow_node = slow_node
        self._delayed: list[tuple[int, Envelope]] = []
        for quarters in range(1, 5):  # A sudden delay would cause an election.
            self._delay_ms = round_trip_ms // 2 * quarters // 4
            self.run(round_trip_ms // 2)
        self.run(2 * round_trip_ms)

    def run(self, ms: int) -> None:
        for _ in range(ms // STEP_MS):
            for handover in self.handovers:
                while handover.advance(self.cluster.now):
                    pass
            self._deliver()
            self.cluster.advance(STEP_MS)

    def _deliver(self) -> None:
        now = self.cluster.now
        while self._delayed and self._delayed[0][0] <= now:
            _, envelope = self._delayed.pop(0)
            self.cluster.message(envelope.source, envelope.target, envelope.message)
        while sent := self.cluster.network.take(Pattern()):
            for envelope in sent:
                if self._slow_node in (envelope.source, envelope.target):
                    self._delayed.append((now + self._delay_ms, envelope))
                else:
                    self.cluster.message(envelope.source, envelope.target, envelope.message)

    def write_for(self, ms: int) -> None:
        for _ in range(ms // 250):
            with suppress(ProposalDropped):
                self.cluster[1].propose([b"x"])
            self.run(250)

    def hand_over(self, target: int) -> Handover:
        """Begin a handover that makes only one attempt."""
        handover = Handover(
            self.cluster[1],
            self.scheduler,
            target,
            limit_ms=self.cluster.now + 1,
            give_up=lambda: False,
            done=self.failures.append,
        )
        self.handovers.append(handover)
        return handover

    @property
    def has_slow_link(self) -> bool:
        return RaftGroup(Mock(node=self.cluster[1]), Mock(), Mock(), Mock()).has_slow_link


@pytest.mark.parametrize("round_trip_ms", [500, 2000])
def test_slow_leader_hands_over_under_constant_writes(round_trip_ms: int) -> None:
    subject = Subject(1, round_trip_ms)
    subject.write_for(2 * round_trip_ms)
    handover = subject.hand_over(2)
    while handover.phase is not HandoverPhase.DONE:
        subject.write_for(250)
    assert (subject.cluster.leader, subject.failures) == (2, [""])
    assert not subject.has_slow_link


@pytest.mark.parametrize(("slow_node", "round_trip_ms"), [(1, 150), (2, 2000), (3, 2000)])
def test_dead_successor_blocks_fast_writes_for_one_election_timeout(
    slow_node: int, round_trip_ms: int
) -> None:
    subject = Subject(slow_node, round_trip_ms)
    config = subject.cluster[1].config
    subject.cluster.crash(2)
    subject.hand_over(2)
    subject.run(STEP_MS)
    assert subject.cluster[1].transferring_to == 2
    subject.run(config.election_timeout_ms + config.heartbeat_interval_ms)
    assert not subject.cluster[1].transferring_to
    subject.scheduler.reopen.assert_called_once()


@pytest.mark.parametrize(("round_trip_ms", "new_terms"), [(150, 1), (2000, 0)])
def test_leadership_does_not_return_to_slow_preferred_node(
    round_trip_ms: int, new_terms: int
) -> None:
    subject = Subject(3, round_trip_ms)
    leader = subject.cluster[1]
    term = leader.term
    PreferredLeader(leader, subject.scheduler, WriteLock(), subject.handovers).offer(3)
    subject.run(2 * round_trip_ms)
    assert leader.term == term + new_terms


def test_link_is_slow_only_without_a_fast_majority() -> None:
    subject = Subject(3, 1000)
    assert not subject.has_slow_link
    subject.cluster.crash(2)
    subject.run(1000)
    assert subject.has_slow_link
