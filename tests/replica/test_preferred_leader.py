"""The optional transfer of the leadership to a preferred node."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest

from raftsql.raft.fitness import FreeSpace
from raftsql.raft.membership import UpdateMember
from raftsql.raft.messages import Impairment
from raftsql.replica.handover import GRACE_MS, MAX_DRAIN_MS, Handover, HandoverPhase
from raftsql.replica.preferred_leader import MIN_PAUSE_MS, PreferredLeader
from raftsql.replica.write_queue.lock import Purpose, WriteLock
from tests.raft.helpers import leading
from tests.raft.network import Pattern


class Subject:
    """Node 1 leads a cluster without databases, in which node 3 has the given priority."""

    def __init__(self, priority: int = 5) -> None:
        self.cluster = leading(1, 2, 3)
        self.cluster.do(1, lambda raft: raft.change(UpdateMember(3, "n3:1", priority=priority)))
        self.scheduler = Mock(transactions={}, is_committing=False)
        self.lock = WriteLock()
        self.handovers: list[Handover] = []
        self.preferred = PreferredLeader(self.cluster[1], self.scheduler, self.lock, self.handovers)

    def leader_after(self, ms: int, step: Callable[[], object] = lambda: None) -> int:
        for _ in range(ms // 50):
            if self.cluster.leader != 1:
                break
            step()
            self.cluster.advance(50, stabilize=True)
            self.preferred.check_priorities()
            while self.handovers and self.handovers[0].advance(self.cluster.now):
                if self.handovers[0].phase is HandoverPhase.DONE:
                    self.handovers.clear()
        return self.cluster.leader

    def run_transactions(self, ms: int) -> None:
        """End the transactions that are `ms` old, and begin another unless the lock is closed."""
        scheduler = self.scheduler
        now = self.cluster.now
        scheduler.transactions = {
            began: None for began in scheduler.transactions if now - began < ms
        }
        if scheduler.close.call_count == scheduler.reopen.call_count:
            scheduler.transactions[now] = None


@pytest.mark.parametrize(("priority", "leader"), [(1, 3), (0, 1), (-1, 1)])
def test_transfers_only_to_a_higher_priority(priority: int, leader: int) -> None:
    assert Subject(priority).leader_after(3000) == leader


def test_waits_until_preferred_node_has_caught_up() -> None:
    subject = Subject()
    subject.cluster.network.partition(1, 3)
    subject.cluster.network.partition(3, 1)
    assert subject.leader_after(5000) == 1
    subject.cluster.network.heal()
    assert subject.leader_after(2000) == 3


def test_waits_until_preferred_node_has_applied_the_log() -> None:
    subject = Subject()
    subject.cluster.replicas[3].apply_paused = True
    subject.cluster.propose(1, "slow")
    assert subject.leader_after(10_000) == 1
    subject.scheduler.close.assert_not_called()
    subject.cluster.crash(3)
    subject.cluster.restart(3)
    assert subject.leader_after(5000) == 3


@pytest.mark.parametrize(
    ("impairment", "space"),
    [(Impairment.STOPPING, FreeSpace.ENOUGH), (Impairment.NONE, FreeSpace.LOW)],
)
def test_stopping_or_full_node_does_not_take_over(impairment: Impairment, space: FreeSpace) -> None:
    subject = Subject()
    subject.cluster[3].report_impairment(impairment, space=space)
    subject.cluster.advance(200, stabilize=True)
    assert subject.leader_after(5000, lambda: subject.preferred.offer(3)) == 1
    subject.cluster[3].report_impairment(Impairment.NONE)
    assert subject.leader_after(1000) == 3


def test_transfers_under_constant_writes() -> None:
    subject = Subject()

    def write() -> None:
        for _ in range(10):
            if subject.cluster.leader == 1 and not subject.cluster[1].transferring_to:
                subject.cluster.propose(1, "x")
            subject.cluster.advance(1, stabilize=True)

    assert subject.leader_after(3000, write) == 3


def test_long_transaction_postpones_transfer_without_delaying_writers() -> None:
    subject = Subject()
    subject.scheduler.transactions["long"] = None
    assert subject.leader_after(5 * GRACE_MS) == 1
    subject.scheduler.close.assert_not_called()
    subject.scheduler.transactions.clear()
    assert subject.leader_after(1000) == 3


def test_long_autocommit_write_postpones_transfer() -> None:
    subject = Subject()
    subject.lock.holder = Mock(purpose=Purpose.BATCH)
    assert subject.leader_after(5000) == 1
    subject.lock.holder = None
    assert subject.leader_after(1000) == 3


def test_busy_leader_with_short_transactions_hands_over() -> None:
    subject = Subject()
    assert subject.leader_after(4000, lambda: subject.run_transactions(300)) == 3
    assert subject.cluster[3].drained_term == subject.cluster[3].term - 1


def test_attempts_that_delay_writers_become_rarer() -> None:
    subject = Subject()
    assert (
        subject.leader_after(7 * MIN_PAUSE_MS, lambda: subject.run_transactions(2 * MAX_DRAIN_MS))
        == 1
    )
    assert subject.scheduler.close.call_count == 3


def test_failed_transfer_is_repeated_after_a_pause() -> None:
    subject = Subject()
    subject.cluster.network.hold(Pattern(kinds=frozenset({"TimeoutNow"})))
    for attempts in (1, 2):
        assert subject.leader_after(MIN_PAUSE_MS) == 1
        assert len(subject.cluster.network.held) == attempts


def test_caller_can_postpone_an_offer() -> None:
    subject = Subject(priority=0)
    assert subject.leader_after(1000, lambda: subject.preferred.offer(2, lambda: True)) == 1
    assert subject.leader_after(1000, lambda: subject.preferred.offer(2, lambda: False)) == 2
