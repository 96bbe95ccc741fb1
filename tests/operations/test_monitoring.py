"""Health endpoints, metrics and log messages of real nodes."""

import threading
import time
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.support.admin_cluster import AdminCluster
from tests.support.nodes import STABLE_LEADER
from tests.support.ports import free_ports

pytestmark = pytest.mark.e2e


class HttpCluster(AdminCluster):
    """A cluster in which each node has an HTTP port."""

    def __init__(self, directory: Path, count: int) -> None:
        super().__init__(directory, count)
        self.ports = free_ports(count)

    def start(self, number: int) -> None:
        place = f"127.0.0.1:{self.ports[number - 1]}"
        self._flags = (*STABLE_LEADER, "--http", place, "--slow-statement-ms", "10")
        super().start(number)

    def get(self, number: int, path: str) -> tuple[int, str]:
        connection = HTTPConnection("127.0.0.1", self.ports[number - 1], timeout=10)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except OSError as error:
            return 0, str(error)
        finally:
            connection.close()

    def metric(self, number: int, name: str) -> float | None:
        _, text = self.get(number, "/metrics")
        for line in text.splitlines():
            if line.startswith(f'raftsql_{name}{{database="main"}} '):
                return float(line.split()[-1])
        return None


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpCluster]:
    with HttpCluster(tmp_path_factory.mktemp("pages") / "nodes", 3) as cluster:
        yield cluster


@pytest.mark.smoke
def test_nodes_report_readiness_and_same_leader(nodes: HttpCluster) -> None:
    for number in (1, 2, 3):
        nodes.wait_until(lambda n=number: nodes.get(n, "/readyz")[0] == 200, "readiness")  # type: ignore[misc]
        assert nodes.get(number, "/livez") == (200, "alive\n")
    leader = nodes.leader()
    assert nodes.metric(leader, "raft_is_leader") == 1
    for number in (1, 2, 3):
        nodes.wait_until(lambda n=number: nodes.metric(n, "raft_leader_id") == leader, "the leader")  # type: ignore[misc]


@pytest.mark.smoke
def test_metrics_count_client_statements(nodes: HttpCluster) -> None:
    leader = nodes.leader()
    with nodes.connect() as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS counted(v)")
        for number in range(20):
            connection.execute("INSERT INTO counted VALUES (?)", (number,))
    texts = "\n".join(nodes.get(number, "/metrics")[1] for number in (1, 2, 3))
    labels = '{kind="write",outcome="done",database="main"}'
    assert f"raftsql_statement_duration_seconds_count{labels}" in texts
    _, text = nodes.get(leader, "/metrics")
    series = [
        x for x in text.splitlines() if x.startswith("raftsql_raft_commit_duration_seconds_count")
    ]
    assert float(series[0].split()[-1]) > 0


@pytest.mark.slow
def test_node_without_majority_is_live_but_not_ready(nodes: HttpCluster) -> None:
    survivor, *others = 1, 2, 3
    for number in others:
        nodes.kill(number)
    nodes.wait_until(lambda: nodes.get(survivor, "/readyz")[0] == 503, "/readyz to fail")
    assert nodes.get(survivor, "/readyz")[1] == "no leader is known\n"
    assert nodes.get(survivor, "/livez") == (200, "alive\n")
    assert nodes.status(survivor)["unready_reason"] == "no leader is known"
    for number in others:
        nodes.start(number)
    nodes.wait_until(
        lambda: all(nodes.get(n, "/readyz")[0] == 200 for n in (1, 2, 3)), "/readyz to succeed"
    )


@pytest.mark.nightly
def test_concurrent_scrapes_cause_no_election(nodes: HttpCluster) -> None:
    leader = nodes.leader()
    before = nodes.metric(leader, "raft_leader_changes_total")
    deadline = time.monotonic() + 3.0
    scraped = [0] * 4

    def scrape(place: int) -> None:
        while time.monotonic() < deadline:
            assert nodes.get(leader, "/metrics")[0] == 200
            scraped[place] += 1

    threads = [threading.Thread(target=scrape, args=(place,)) for place in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(scraped)
    assert nodes.leader() == leader
    assert nodes.metric(leader, "raft_leader_changes_total") == before


def test_transfer_away_does_nothing_on_follower(nodes: HttpCluster) -> None:
    leader, follower = nodes.leader(), nodes.follower()
    result = nodes.run("transfer", "--away", url=nodes.addresses[follower - 1])
    assert (result.code, result.out) == (0, f"node {leader} is the leader\n")
    assert nodes.leader() == leader
    result = nodes.run("transfer", "--away", url=nodes.addresses[leader - 1])
    assert result.code == 0
    assert nodes.leader() != leader


def test_logs_membership_changes_and_elections(nodes: HttpCluster) -> None:
    assert "joined as a voter" in nodes.log(1)
    assert any("this node is leader" in nodes.log(number) for number in (1, 2, 3))


def test_logs_slow_statement_without_parameters(nodes: HttpCluster) -> None:
    text = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 400000)"
    with nodes.connect() as connection:
        connection.execute(f"{text} SELECT count(*), ? FROM n", ("hunter2",)).fetchone()
    logs = ""

    def is_logged() -> bool:
        nonlocal logs
        logs = "".join(nodes.log(number) for number in (1, 2, 3))
        return f"slow statement: {text}" in logs

    nodes.wait_until(is_logged, "the log message")
    assert "hunter2" not in logs
    assert "outcome=done" in logs
