"""The Database service on three nodes: failover, unknown outcomes and consistency levels."""

import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from grpc_tools import protoc

from tests.api.grpc import impatient_node
from tests.api.grpc.client import Client, Failure, failure
from tests.api.grpc.impatient_node import MARGIN_SECONDS
from tests.support.nodes import Cluster, Node
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

pytestmark = pytest.mark.e2e

PROTO = Path(__file__).parents[3] / "proto"


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Node]]:
    """Three voters, with the leader first."""
    monkeypatch.setattr(Node, "program", impatient_node.PROGRAM)
    cluster = Cluster(tmp_path)
    try:
        voters = cluster.start_nodes(3)
        leader = cluster.leader()
        yield sorted(voters, key=lambda node: node is not leader)
    finally:
        cluster.close()


@pytest.mark.slow
def test_generated_client_retries_across_leader_kill(nodes: list[Node], tmp_path: Path) -> None:
    out = tmp_path / "client"
    out.mkdir()
    flags = f"-I{PROTO}", f"--python_out={out}", f"--grpc_python_out={out}"
    assert protoc.main(["protoc", *flags, "database.proto"]) == 0
    program = shutil.copy(Path(__file__).with_name("generated_client.py"), out)
    nodes[0].expect_exit(-signal.SIGKILL)
    arguments = str(nodes[0].status()["pid"]), *(node.address for node in nodes)
    done = subprocess.run(
        [sys.executable, program, *arguments],
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert [int(number) for number in done.stdout.split()] == list(range(40))


@pytest.mark.slow
def test_outcomes_and_consistency_levels_without_quorum(nodes: list[Node]) -> None:
    leader, *followers = nodes
    with grpc.insecure_channel(leader.address) as channel:
        client = Client(channel)
        count = "SELECT count(*) FROM t"
        bookmark = client.batch("CREATE TABLE t(x)", "INSERT INTO t VALUES (1)").bookmark
        with grpc.insecure_channel(followers[0].address) as other:
            assert Client(other).rows(count, consistency="SESSION", bookmark=bookmark) == [(1,)]
        for node in followers:
            node.kill()

        # The leader appends this write to its log, and can't commit it.
        in_doubt = failure(client.execute, "INSERT INTO t VALUES (2)", timeout=MARGIN_SECONDS + 2)
        assert in_doubt == Failure("UNKNOWN", "unknown")
        wait_until(lambda: not leader.is_leader(), "the end of its leadership")
        rejected = failure(client.execute, "INSERT INTO t VALUES (3)", timeout=MARGIN_SECONDS + 1.5)
        assert rejected in (Failure("UNAVAILABLE"), Failure("DEADLINE_EXCEEDED"))

        for level in ("LINEARIZABLE", "QUORUM"):
            failed = failure(client.rows, count, consistency=level, timeout=0.5)
            assert failed.status in ("UNAVAILABLE", "DEADLINE_EXCEEDED")
        assert client.rows(count, consistency="SESSION", bookmark=bookmark) == [(1,)]
        assert client.rows(count, consistency="STALE") == [(1,)]
        too_stale = failure(client.rows, count, consistency="STALE", max_staleness_ms=100)
        assert too_stale == Failure("UNAVAILABLE")

        # Only this node can win the election, because its log is longer.
        followers[0].start()
        assert client.rows("SELECT x FROM t ORDER BY x", consistency="QUORUM") == [(1,), (2,)]
