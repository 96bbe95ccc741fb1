"""Tests of configuration validation."""

import pytest

from raftsql.raft.config import RaftConfig


@pytest.mark.parametrize(
    ("settings", "keyword"),
    [
        ({"node": 0}, "node ID"),
        ({"heartbeat_interval_ms": 0}, "must be positive"),
        ({"heartbeat_interval_ms": 150}, "twice"),
        ({"max_drift_ms": 300}, "max_drift_ms"),
        ({"max_drift_ms": -1}, "max_drift_ms"),
        ({"lease_ms": 800}, "election_timeout_ms"),
    ],
)
def test_rejects_unsafe_settings(settings: dict[str, int], keyword: str) -> None:
    with pytest.raises(AssertionError, match=keyword):
        RaftConfig(**{"node": 1, "cluster": 1, **settings})


def test_default_lease_outlasts_two_heartbeats() -> None:
    config = RaftConfig(node=1, cluster=1)
    assert config.lease_ms - config.max_drift_ms > 2 * config.heartbeat_interval_ms
