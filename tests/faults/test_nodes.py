"""How the harness treats a node that exits by itself."""

import pytest

import raftsql
from tests.databases.hosts import query
from tests.faults.networks import network
from tests.faults.nodes import FaultyNodes
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


def test_restarts_node_only_if_an_injected_disk_error_stopped_it() -> None:
    with network("proxies") as net, FaultyNodes(net, 1) as nodes:
        nodes.expect_disk_errors(1)
        nodes.knobs[1].sync_fails = True
        with pytest.raises(raftsql.Error):
            query(nodes.url, "CREATE TABLE t (x)", timeout=2)
        wait_until(lambda: not nodes.is_up(1), "the node to exit")
        nodes.reset_knobs(1)
        nodes.wait_until_caught_up()
        nodes.kill(1)
        with pytest.raises(AssertionError, match="has exited"):
            nodes.wait_until_caught_up()
