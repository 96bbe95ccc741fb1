"""Tests that the write lock is released if the client holding it loses contact with the leader.

The client's node is partitioned from the leader.
"""

import pytest

import raftsql
from tests.faults.network import halves
from tests.faults.networks import network
from tests.faults.nodes import FaultyNodes

pytestmark = pytest.mark.e2e


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_releases_write_lock_of_partitioned_client() -> None:
    with network() as net:
        nodes = FaultyNodes(net, 3)
        with nodes:
            leader = nodes.leader()
            follower = leader % 3 + 1
            others = [number for number in (1, 2, 3) if number != follower]
            via_follower = raftsql.connect(
                f"raftsql://{nodes.addresses[follower - 1]}/", autocommit=True
            )
            direct = raftsql.connect(f"raftsql://{nodes.addresses[leader - 1]}/", autocommit=True)
            direct.execute("CREATE TABLE t(a)")
            via_follower._cluster.state.routes.leader = ""  # Force the driver to use the follower.
            # No timeout may release the lock, so the leader has to notice the partition.
            via_follower.execute("PRAGMA idle_transaction_timeout = 3600000")
            via_follower.execute("PRAGMA transaction_timeout = 3600000")
            via_follower.execute("BEGIN IMMEDIATE")
            via_follower.execute("INSERT INTO t VALUES (1)")
            assert direct.execute("SELECT count(*) FROM t").fetchone() == (0,)
            nodes.cut(halves([follower, *others], 1))
            direct.execute("INSERT INTO t VALUES (2)", timeout=60)
            nodes.cut(set())
            with pytest.raises(raftsql.Error):
                via_follower.execute("INSERT INTO t VALUES (3)")
            assert direct.execute("SELECT a FROM t").fetchall() == [(2,)]
            via_follower.close()
            direct.close()
