"""The leader stops a forwarded statement when its client cancels it or disconnects."""

import pytest

import raftsql
from raftsql_common import frames
from raftsql_common.stored_types import ErrorCode, Statement, Work
from tests.support.admin_cluster import AdminCluster
from tests.support.raw_client import RawClient

pytestmark = pytest.mark.e2e

TIMEOUT_SECONDS = 20.0
ENDLESS = (
    "CREATE TABLE u AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"
    " SELECT max(i) FROM n"
)


def run(number: int, sql: str, begin: int = frames.Begin.NO) -> frames.Run:
    body = frames.encode(Statement(sql))
    return frames.Run(number, Work.EXECUTE, body, transaction=1, begin=begin)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["cancelled", "disconnected"])
def test_leader_stops_abandoned_forwarded_statement(nodes: AdminCluster, end: str) -> None:
    leader = nodes.leader()
    with raftsql.connect(f"raftsql://{nodes.addresses[leader - 1]}", autocommit=True) as writer:
        writer.execute("CREATE TABLE t(a)")
        follower = RawClient(nodes.addresses[leader % 3]).handshake()
        follower.send(run(1, "INSERT INTO t VALUES (1)", frames.Begin.IMMEDIATE))
        assert isinstance(follower.response(1), frames.Result)
        cpu_before = nodes.cpu_seconds(leader)
        follower.send(run(2, ENDLESS))
        nodes.wait_until(
            lambda: nodes.cpu_seconds(leader) > cpu_before + 0.3, "the statement to start"
        )
        if end == "cancelled":
            follower.send(frames.Cancel(2))
            # On a busy machine, the leader may step down first, which also aborts the statement.
            expected = (ErrorCode.CANCELLED, ErrorCode.TRANSACTION_ABORTED)
            assert follower.response(2).error_code in expected
        else:
            follower.close()
        writer.execute("INSERT INTO t VALUES (2)", timeout=TIMEOUT_SECONDS)
        assert writer.execute("SELECT a FROM t").fetchall() == [(2,)]
        follower.close()
