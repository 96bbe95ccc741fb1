"""What an operator sees and can do while the followers apply writes slowly."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from tests.operations.fault_switches import SwitchedCluster

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[SwitchedCluster]:
    with SwitchedCluster(tmp_path, 3) as nodes:
        nodes.wait_for_leader(voters=3)
        with closing(nodes.connect()) as connection:
            connection.execute("CREATE TABLE t(x)")
        yield nodes


def metric(nodes: SwitchedCluster, number: int, name: str) -> list[float]:
    admin = AdminClient(parse(nodes.url))
    text = admin.call("Metrics", admin.address_of(number))["text"]
    return [float(x.split()[-1]) for x in text.splitlines() if x.startswith(f"raftsql_{name}{{")]


@contextmanager
def writing(nodes: SwitchedCluster) -> Iterator[None]:
    """Write 50 times a second, which is more than a slow follower can apply."""
    stop = threading.Event()

    def write() -> None:
        with closing(nodes.connect()) as connection:
            while not stop.wait(0.08):
                connection.execute("INSERT INTO t VALUES (1)")

    with ThreadPoolExecutor(4) as threads:
        writers = [threads.submit(write) for _ in range(4)]
        try:
            yield
        finally:
            stop.set()
        for writer in writers:
            writer.result()


def test_reports_delayed_writes_and_can_still_transfer(nodes: SwitchedCluster) -> None:
    leader = nodes.leader()
    first, second = set(nodes.processes) - {leader}
    with nodes.fault(first, "slow"), nodes.fault(second, "slow"), writing(nodes):
        nodes.wait_until(
            lambda: nodes.run("status").out.startswith("degraded: writes are delayed"), "a delay"
        )
        assert sum(metric(nodes, leader, "writes_delayed_seconds_total")) > 0
        result = nodes.run("transfer")
        assert result.code == 0, result.err


def test_lag_counts_entries_that_are_stored_but_not_applied(nodes: SwitchedCluster) -> None:
    leader, follower = nodes.leader(), nodes.follower()
    with nodes.fault(follower, "paused"), closing(nodes.connect()) as connection:
        for _ in range(20):
            connection.execute("INSERT INTO t VALUES (sin(1))")
        nodes.wait_until(
            lambda: len({m["match_index"] for m in nodes.status(leader)["members"]}) == 1,
            "all nodes to store the entries",
        )
        assert max(metric(nodes, leader, "raft_peer_lag_entries")) >= 20
