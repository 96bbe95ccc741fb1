"""The events at full load fail unless every node really catches up."""

from contextlib import nullcontext
from pathlib import Path

import pytest

from benchmarks.availability import hosts


@pytest.mark.parametrize(
    "shortfall",
    [{}, {"ready": False}, {"voter": False}, {"applied_index": 1}],
    ids=["caught up", "not ready", "learner", "ready too early"],
)
def test_wait_ends_only_for_ready_voters_that_are_up_to_date(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shortfall: dict[str, int]
) -> None:
    monkeypatch.setattr(hosts, "LONG_SECONDS", 0.1 if shortfall else 60)
    monkeypatch.setattr(hosts, "CAUGHT_UP_SECONDS", 0.1)
    healthy = {"role": "follower", "ready": True, "voter": True, "applied_index": 100}
    nodes = [healthy | {"role": "leader"}, healthy, healthy | shortfall]
    cluster = hosts.Hosts(tmp_path)
    by_port = dict(zip(cluster.ports, nodes, strict=True))
    monkeypatch.setattr(cluster, "status", lambda port: by_port[port] | {"members": nodes})
    with pytest.raises(TimeoutError) if shortfall else nullcontext():
        cluster.wait_until_caught_up()
