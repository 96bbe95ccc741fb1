"""Clients see no errors while the nodes of a cluster are restarted one at a time."""

from pathlib import Path

import pytest

from tests.operations.load import Load
from tests.support.admin_cluster import AdminCluster

pytestmark = pytest.mark.e2e


@pytest.mark.slow
@pytest.mark.parametrize("leader_is", [pytest.param("last", marks=pytest.mark.smoke), "first"])
def test_rolling_restart_fails_no_request(tmp_path: Path, leader_is: str) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        with Load(nodes.url) as load:
            load.wait_for_progress(nodes.wait_until)
            # The upgrade guide restarts the leader last to minimize transfers, but any order works.
            leader = nodes.leader()
            others = [n for n in (1, 2, 3) if n != leader]
            for number in [*others, leader] if leader_is == "last" else [leader, *others]:
                nodes.stop(number)
                assert nodes.processes[number].returncode == 0
                load.wait_for_progress(nodes.wait_until)
                nodes.start(number)
                nodes.wait_until(lambda n=number: nodes.status(n).get("ready"), "readiness")  # type: ignore[misc]
                load.wait_for_progress(nodes.wait_until)
        with nodes.connect() as connection:
            load.assert_complete(connection)
        for number in (1, 2, 3):
            nodes.wait_until_caught_up(number)
        assert nodes.verify()["equal"]
