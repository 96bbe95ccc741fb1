"""A node with an empty log starts from a snapshot, unless the log is short."""

import pytest

from raftsql.raft.membership import AddMember
from raftsql.raft.messages import Append, Impairment
from tests.raft.harness import Cluster
from tests.raft.network import Pattern

LONG = 20
NEW = 4


def with_log(entries: int) -> Cluster:
    cluster = Cluster(1, 2, 3, max_entries_for_new_node=LONG // 2, snapshot_timeout_ms=500)
    cluster.elect(1)
    cluster.propose(1, *map(str, range(entries)))
    cluster.stabilize()
    return cluster


def join(cluster: Cluster) -> None:
    cluster.start(NEW, log=())
    cluster.do(1, lambda raft: raft.change(AddMember(NEW, "n4:1", "d4")))
    cluster.advance(200, stabilize=True)


def assert_becomes_voter(cluster: Cluster) -> None:
    cluster.advance(500, stabilize=True)
    assert cluster[1].membership.is_voter(NEW)
    assert cluster[NEW].log.applied == cluster[1].log.last.index


@pytest.fixture
def waiting() -> Cluster:
    """A cluster with a long log that was never compacted, whose new node waits for a snapshot."""
    cluster = with_log(LONG)
    join(cluster)
    assert cluster.replicas[1].snapshots_needed == [NEW]
    assert cluster[NEW].log.last.index == 0
    return cluster


def test_new_node_gets_snapshot_instead_of_long_log(waiting: Cluster) -> None:
    waiting.send_snapshot(1, NEW)
    assert_becomes_voter(waiting)
    assert waiting[NEW].log.base.index > LONG


def test_new_node_replays_short_log() -> None:
    cluster = with_log(3)
    join(cluster)
    assert_becomes_voter(cluster)
    assert cluster.replicas[1].snapshots_needed == []


def test_new_node_replays_log_if_snapshot_fails(waiting: Cluster) -> None:
    waiting.do(1, lambda raft: raft.report_snapshot(NEW))
    assert_becomes_voter(waiting)
    assert waiting.replicas[1].snapshots_needed == [NEW]


def test_new_node_keeps_waiting_for_a_copy_that_takes_long(waiting: Cluster) -> None:
    waiting.advance(2_000, stabilize=True)
    assert waiting[NEW].log.last.index == 0


def test_no_entries_are_sent_while_new_node_installs_snapshot(waiting: Cluster) -> None:
    waiting.replicas[NEW].install_paused = True
    waiting.send_snapshot(1, NEW)
    waiting.stabilize()
    waiting.do(1, lambda raft: raft.report_snapshot(NEW))
    waiting.advance(75)
    waiting.deliver()
    waiting.deliver()
    sent = [each.message for each in waiting.network.take(Pattern(targets=frozenset({NEW})))]
    assert [len(message.entries) for message in sent if isinstance(message, Append)] == [0]


def test_new_node_replays_log_while_a_peer_is_stuck() -> None:
    cluster = with_log(LONG)
    cluster[3].report_impairment(Impairment.STUCK)
    cluster.advance(200, stabilize=True)
    join(cluster)
    assert cluster.replicas[1].snapshots_needed == []
    assert cluster[NEW].log.applied > LONG


def test_returning_node_replays_what_it_has_missed() -> None:
    cluster = with_log(1)
    cluster.crash(3)
    cluster.propose(1, *map(str, range(LONG)))
    cluster.stabilize()
    cluster.restart(3)
    cluster.advance(200, stabilize=True)
    assert cluster.replicas[1].snapshots_needed == []
    assert cluster[3].log.applied == cluster[1].log.last.index
