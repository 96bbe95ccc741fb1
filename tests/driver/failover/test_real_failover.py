"""What a failover of real nodes costs a transaction."""

from contextlib import closing

import pytest

import raftsql
from tests.support import nodes
from tests.support.nodes import Cluster, Node
from tests.support.usage import family
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SEVERAL_PAGES = """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
    SELECT zeroblob(1000) FROM n
"""


def test_transaction_is_retried_if_leader_is_lost_during_fetch(cluster: Cluster) -> None:
    def depose(leader: Node) -> None:
        leader.pause()
        other = next(node for node in cluster.nodes if node is not leader)
        other.wait_for(lambda s: s["leader"] and s["leader_address"] != leader.address, "a leader")
        leader.resume()
        leader.wait_for(lambda s: s["role"] == "follower", "the leader to step down")

    def count_rows(connection: raftsql.Connection) -> int:
        cursor = connection.execute(SEVERAL_PAGES)
        if faults:
            faults.pop()(cluster.leader())
        return len(cursor.fetchall())

    cluster.start_nodes(3)
    with closing(raftsql.connect(cluster.url, timeout=WAIT_TIMEOUT_SECONDS)) as connection:
        for fault in depose, Node.kill:
            faults = [fault]
            assert connection.run_transaction(count_rows) == 1000


def test_node_starts_fork_server_before_any_read(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nodes, "fork_server", None)  # The tests' forked nodes start it on demand.
    node = cluster.bootstrap()
    assert node.process is not None
    pid = node.process.pid
    wait_until(lambda: len(family([pid])) == 2, "the fork server")
