"""Tests of a node's histograms and event counters."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from raftsql.raft.ready import RoleChange, RoleName
from raftsql.replica.metrics import NodeMetrics
from raftsql.util.histogram import BUCKETS, Histogram


@given(st.lists(st.integers(0, 1 << 40)))
def test_cumulative_buckets_count_durations_below_bound(durations_us: list[int]) -> None:
    durations = Histogram()
    for duration in durations_us:
        durations.add(duration / 1e6)
    assert durations.count == len(durations_us)
    assert durations.total_us == sum(durations_us)
    for bound, count in durations.cumulative():
        assert count == sum(duration < bound * 1e6 for duration in durations_us)


def test_bucket_bounds_double_from_microsecond_to_minute() -> None:
    bounds = [bound for bound, _ in Histogram().cumulative()]
    assert bounds[0] == 1e-6
    assert all(later == 2 * earlier for earlier, later in pairwise(bounds))
    assert len(bounds) == BUCKETS - 1
    assert bounds[-1] > 60


def test_counts_election_on_campaign() -> None:
    node_metrics = NodeMetrics()
    node_metrics.role_changed(RoleChange(RoleName.CANDIDATE, 2, 0))
    node_metrics.role_changed(RoleChange(RoleName.LEADER, 2, 1))
    node_metrics.role_changed(RoleChange(RoleName.FOLLOWER, 3, 2))
    assert node_metrics.elections == 1


def test_counts_leader_change_once_per_term() -> None:
    node_metrics = NodeMetrics()
    for term, leader in ((1, 1), (1, 1), (2, 0), (2, 1), (3, 2)):
        node_metrics.role_changed(RoleChange(RoleName.FOLLOWER, term, leader))
    assert node_metrics.leader_changes == 3


def test_commit_latency_ends_when_last_entry_commits() -> None:
    node_metrics = NodeMetrics()
    node_metrics.role_changed(RoleChange(RoleName.LEADER, 2, 1))
    node_metrics.proposed(5)
    node_metrics.proposed(9)
    node_metrics.committed(4)
    assert node_metrics.commit.count == 0
    node_metrics.committed(8)
    assert node_metrics.commit.count == 1
    node_metrics.committed(9)
    assert node_metrics.commit.count == 2


def test_commit_latency_is_dropped_after_losing_leadership() -> None:
    node_metrics = NodeMetrics()
    node_metrics.proposed(5)
    node_metrics.role_changed(RoleChange(RoleName.FOLLOWER, 3, 2))
    node_metrics.committed(5)
    assert node_metrics.commit.count == 0
