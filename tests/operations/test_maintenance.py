"""VACUUM and planned stops keep the cluster serving. The tests decide when long jobs end."""

import logging
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.operations import gated_node
from tests.operations.gated_node import Gate
from tests.operations.load import Load
from tests.support.admin_cluster import AdminCluster
from tests.support.nodes import PROGRAM, launch

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


class GatedCluster(AdminCluster):
    program = gated_node.PROGRAM

    def close_gates(self, gate: Gate, *numbers: int) -> None:
        for number in numbers or self.processes:
            gate.path(self.data(number)).touch()

    def open_gate(self, gate: Gate, number: int) -> None:
        gate.path(self.data(number)).unlink()

    def vacuuming(self) -> list[int]:
        return [n for n in self.processes if "VACUUM" in str(self.status(n).get("unready_reason"))]

    def runs(self) -> list[int]:
        return [self.log(number).count("running VACUUM") for number in self.processes]

    def vacuum(self) -> list[Any]:
        with closing(self.connect()) as connection:
            return connection.execute("VACUUM").fetchall()


@pytest.fixture
def gated(tmp_path: Path) -> Iterator[GatedCluster]:
    with GatedCluster(tmp_path, 3) as nodes:
        yield nodes


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    executor = ThreadPoolExecutor()
    yield executor
    executor.shutdown(wait=False)


@pytest.mark.smoke
def test_vacuum_runs_once_on_each_node_in_turn(
    gated: GatedCluster, threads: ThreadPoolExecutor, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftsql.progress")
    first_leader = gated.leader()
    order = list[int]()
    with closing(gated.connect()) as connection:
        connection.executescript("CREATE TABLE junk AS SELECT zeroblob(6000000); DROP TABLE junk")
        gated.close_gates(Gate.VACUUM)
        with Load(gated.url) as load:
            result = threads.submit(gated.vacuum)
            for _ in range(3):
                (node,) = gated.wait_until(lambda: {*gated.vacuuming()} - {*order}, "the next run")
                gated.wait_until(lambda n=node: f"node {n} is running" in caplog.text, "progress")
                load.wait_for_progress(gated.wait_until)
                assert gated.vacuuming() == [node]
                assert gated.leader() != node
                order.append(node)
                gated.open_gate(Gate.VACUUM, node)
            assert result.result() == []
        load.assert_complete(connection)
    assert order[-1] == first_leader
    assert gated.runs() == [1, 1, 1]
    for number in gated.processes:
        gated.wait_until(lambda n=number: gated.status(n)["database_bytes"] < 1e6, "a small file")


def test_vacuum_skips_node_that_crashes_and_queues_another_vacuum(
    gated: GatedCluster, threads: ThreadPoolExecutor, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftsql.progress")
    gated.close_gates(Gate.VACUUM)
    first = threads.submit(gated.vacuum)
    (crashed,) = gated.wait_until(gated.vacuuming, "the first run")
    gated.kill(crashed)
    gated.wait_until(lambda: "stopped responding during its run" in caplog.text, "the report")
    assert sum(gated.runs()) == 1
    gated.start(crashed)
    gated.wait_until(gated.vacuuming, "the second run")
    assert gated.status(crashed)["ready"]
    for number in {1, 2, 3} - {crashed}:
        gated.open_gate(Gate.VACUUM, number)
    assert first.result() == [(crashed, "the node was restarted")]
    assert gated.runs() == [1, 1, 1]

    both = [threads.submit(gated.vacuum) for _ in range(2)]
    gated.wait_until(lambda: crashed in gated.vacuuming(), "another run")
    assert gated.vacuuming() == [crashed]
    gated.open_gate(Gate.VACUUM, crashed)
    assert [each.result() for each in both] == [[], []]
    assert gated.verify()["equal"]


def test_shell_shows_progress_and_disconnect_ends_vacuum(gated: GatedCluster) -> None:
    gated.close_gates(Gate.VACUUM)
    log = gated.directory / "shell.log"
    shell = launch([*PROGRAM, gated.url, "-c", "VACUUM"], log)
    (node,) = gated.wait_until(gated.vacuuming, "the first run")
    gated.wait_until(lambda: f"node {node} is running VACUUM" in log.read_text(), "progress")
    shell.kill()
    shell.wait(60)
    leader = gated.leader()
    gated.wait_until(lambda: "was canceled" in gated.log(leader), "the end of the VACUUM")
    gated.open_gate(Gate.VACUUM, node)
    gated.wait_until(lambda: gated.status(node)["ready"], "the end of the run")
    assert sum(gated.runs()) == 1


def stop_leader_during_replay(nodes: GatedCluster, connection: Any) -> int:
    """Signal the leader while no follower can apply entries, and wait until it reports that."""
    leader = nodes.leader()
    nodes.close_gates(Gate.APPLY, *{1, 2, 3} - {leader})
    connection.execute("CREATE TABLE t(a)")
    nodes.node(leader).end_with(signal.SIGTERM)
    nodes.wait_until(lambda: "still applying" in str(nodes.status(leader)["waiting_for"]), "a wait")
    return leader


def test_stopping_leader_serves_until_a_successor_can(gated: GatedCluster) -> None:
    with closing(gated.connect()) as connection:
        leader = stop_leader_during_replay(gated, connection)
        slow, successor = {1, 2, 3} - {leader}
        gated.wait_until(lambda: not gated.status(slow)["ready"], "the follower's verdict")
        assert gated.status(leader)["ready"], "a load balancer would have no target"
        connection.execute("INSERT INTO t VALUES (1)")
        connection.execute("BEGIN")
        connection.execute("INSERT INTO t VALUES (2)")
        gated.open_gate(Gate.APPLY, successor)
        gated.wait_until(lambda: "for open transactions" in gated.log(leader), "the next wait")
        connection.execute("COMMIT")
        assert gated.processes[leader].wait(60) == 0
        assert gated.leader() == successor
        assert connection.execute("SELECT count(*) FROM t").fetchall() == [(2,)]


def test_transfer_says_what_it_waits_for_and_gives_way_to_a_stop(gated: GatedCluster) -> None:
    leader = gated.leader()
    slow, other = {1, 2, 3} - {leader}
    gated.close_gates(Gate.APPLY, slow)
    with closing(gated.connect()) as connection:
        connection.execute("CREATE TABLE t(a)")
    log = gated.directory / "transfer.log"
    command = launch([*PROGRAM, "transfer", str(slow), "--url", gated.url], log)
    gated.wait_until(lambda: f"node {slow} is still applying" in log.read_text(), "the reason")
    assert command.poll() is None
    gated.node(leader).end_with(signal.SIGTERM)
    assert gated.processes[leader].wait(30) == 0
    assert command.wait(30) == 1
    assert gated.status(other)["role"] == "leader"
    gated.open_gate(Gate.APPLY, slow)


def test_second_signal_stops_waiting_leader(gated: GatedCluster) -> None:
    with closing(gated.connect()) as connection:
        leader = stop_leader_during_replay(gated, connection)
    gated.stop(leader)
    assert "second signal" in gated.log(leader)


def test_leader_stops_waiting_when_the_other_nodes_stop(gated: GatedCluster) -> None:
    with closing(gated.connect()) as connection:
        leader = stop_leader_during_replay(gated, connection)
    for number in {1, 2, 3} - {leader}:
        gated.node(number).end_with(signal.SIGTERM)
    assert [process.wait(30) for process in gated.processes.values()] == [0, 0, 0]
