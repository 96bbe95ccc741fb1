"""If a write hangs or crashes SQLite, the write fails and the cluster recovers automatically."""

import shutil
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import grpc
import pytest

import raftsql
from raftsql_proto import database_pb2
from raftsql_proto.database_pb2_grpc import DatabaseStub
from tests.operations.crashing_node import INSTANT_CRASH, SLOW_CRASH
from tests.operations.fault_switches import SwitchedCluster
from tests.support.admin_cluster import AdminCluster

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(150)]

EIGHT_MILLION_NULLS = "CAST(x'EB00800000' || zeroblob(8388608) AS BLOB)"

PATHS = ", ".join(["'$[#-1]'"] * 999)

HANG = f"INSERT INTO t SELECT length(json_extract({EIGHT_MILLION_NULLS}, {PATHS}))"
"""A statement that spends minutes in one SQLite instruction, so it cannot be interrupted."""


class CrashingNodes(AdminCluster):
    program = (sys.executable, "-m", "tests.operations.crashing_node")

    @contextmanager
    def supervised(self) -> Iterator[list[int]]:
        """Restart nodes that crash, as systemd does. Yields the list of crashed nodes."""
        crashed: list[int] = []
        done = threading.Event()
        running = [number for number, item in self.processes.items() if item.poll() is None]

        def supervise() -> None:
            while not done.wait(0.05):
                for number in running:
                    if self.processes[number].poll() is not None:
                        self.node(number).expect_exit(-signal.SIGKILL)
                        crashed.append(number)
                        self.start(number)

        thread = threading.Thread(target=supervise)
        thread.start()
        try:
            yield crashed
        finally:
            done.set()
            thread.join()


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[CrashingNodes]:
    """A cluster of three voters, one of which is down."""
    with CrashingNodes(tmp_path / "nodes", 3) as nodes:
        with closing(nodes.connect()) as connection:
            connection.execute("CREATE TABLE t(x)")
        nodes.kill(nodes.follower())
        yield nodes


def assert_only_next_write_is_applied(nodes: AdminCluster) -> None:
    with closing(raftsql.connect(nodes.url, autocommit=True, timeout=60.0)) as connection:
        connection.execute("INSERT INTO t VALUES ('next')")
        assert connection.execute("DELETE FROM t RETURNING x").fetchall() == [("next",)]


def test_leader_restarts_itself_after_write_that_cannot_be_interrupted(
    nodes: CrashingNodes,
) -> None:
    for count, autocommit in enumerate([True, False], start=1):
        leader = nodes.leader()
        nodes.node(leader).expect_errors("still running after it was interrupted")
        with closing(raftsql.connect(nodes.url, autocommit=autocommit)) as connection:
            connection.execute("PRAGMA statement_timeout = 500")
            with pytest.raises(raftsql.OperationalError, match="statement_timeout"):
                connection.execute(HANG)
        assert_only_next_write_is_applied(nodes)
        nodes.wait_until(
            lambda: sum(nodes.log(n).count("is serving on") for n in (1, 2, 3)) == 3 + count,  # noqa: B023
            "exactly one restart",
        )
        assert nodes.processes[leader].poll() is None
        nodes.wait_until_caught_up(leader)


def test_write_that_crashes_leader_is_not_carried_to_every_leader(nodes: CrashingNodes) -> None:
    with nodes.supervised() as crashed:
        # A gRPC call to a follower uses the in-process driver and forwarding.
        leader = nodes.leader()
        (follower,) = (n for n, p in nodes.processes.items() if n != leader and p.poll() is None)
        with grpc.insecure_channel(nodes.addresses[follower - 1]) as channel:
            request = database_pb2.ExecuteRequest(sql=f"INSERT INTO t VALUES (1) {SLOW_CRASH}")
            with pytest.raises(grpc.RpcError) as failed:
                DatabaseStub(channel).Execute(request, timeout=40)
        assert failed.value.code() is grpc.StatusCode.ABORTED
        assert ("raftsql-outcome", "not-applied") in failed.value.trailing_metadata()
        assert_only_next_write_is_applied(nodes)
        assert crashed == [leader]

        with (
            closing(raftsql.connect(nodes.url, autocommit=True, timeout=40.0)) as connection,
            pytest.raises(raftsql.OperationalError) as raised,
        ):
            connection.execute(f"INSERT INTO t VALUES (1) {INSTANT_CRASH}")
        assert raised.value.sqlite_errorname == "SQLITE_ABORT"
        assert_only_next_write_is_applied(nodes)
        assert len(crashed) == 3


def test_acknowledged_write_survives_repeated_kills_during_replay(tmp_path: Path) -> None:
    with SwitchedCluster(tmp_path / "nodes", 1) as nodes:
        nodes.connect().execute("CREATE TABLE t(x)")
        nodes.stop(1)
        old_files = [shutil.copy(item, tmp_path) for item in nodes.data(1).glob("database.db*")]
        nodes.start(1)
        nodes.leader()
        nodes.connect().execute("INSERT INTO t VALUES (sin(1))")
        nodes.kill(1)
        # A power failure loses the database's commits that were not synced. The journal has them.
        for item in nodes.data(1).glob("database.db*"):
            item.unlink()
        for item in old_files:
            shutil.copy(item, nodes.data(1))
        for _ in range(2):
            with nodes.fault(1, "paused"):
                nodes.start(1)
                nodes.wait_until(
                    lambda: nodes.status(1).get("applying_seconds", 0) > 0.5, "the replay"
                )
                nodes.kill(1)
        nodes.start(1)
        nodes.leader()
        assert nodes.connect().execute("SELECT x FROM t").fetchall() == [(0,)]
