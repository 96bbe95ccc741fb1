"""Tests that a failed leadership transfer does not keep blocking writes."""

import signal

import pytest

import raftsql
from raftsql_proto import admin_pb2
from raftsql_shell.output import CommandError
from tests.support.nodes import STABLE_LEADER, Nodes, call_admin
from tests.support.waiting import WAIT_TIMEOUT_SECONDS

pytestmark = pytest.mark.e2e


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_transfer_to_paused_node_does_not_block_writes() -> None:
    with (
        Nodes(3, *STABLE_LEADER) as nodes,
        raftsql.connect(nodes.url, autocommit=True) as connection,
    ):
        connection.execute("CREATE TABLE t(a)")
        leader = nodes.leader()
        target = leader % 3 + 1
        nodes.processes[target].send_signal(signal.SIGSTOP)
        request, address = admin_pb2.TransferRequest(node=target), nodes.addresses[leader - 1]
        try:
            with pytest.raises(CommandError, match="is not responding"):
                call_admin(address, "Transfer", request, WAIT_TIMEOUT_SECONDS)
            connection.execute("INSERT INTO t VALUES (1)")
        finally:
            nodes.processes[target].send_signal(signal.SIGCONT)
