"""Tests that a failed leadership transfer blocks writes for only about one election timeout."""

from __future__ import annotations

import signal
import time

import pytest

import raftsql
from raftsql.api.grpc.admin_service import MAX_TRANSFER_SECONDS
from raftsql_proto import admin_pb2
from raftsql_shell.output import CommandError
from tests.support.nodes import Nodes, call_admin

pytestmark = pytest.mark.e2e


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_transfer_to_paused_node_does_not_block_writes() -> None:
    with Nodes(3) as nodes, raftsql.connect(nodes.url, autocommit=True) as connection:
        connection.execute("CREATE TABLE t(a)")
        leader = nodes.leader()
        target = leader % 3 + 1
        nodes.processes[target].send_signal(signal.SIGSTOP)
        request, address = admin_pb2.TransferRequest(node=target), nodes.addresses[leader - 1]
        started_at = time.monotonic()
        try:
            with pytest.raises(CommandError, match="leadership transfer"):
                call_admin(address, "Transfer", request, 2 * MAX_TRANSFER_SECONDS)
            assert time.monotonic() - started_at < MAX_TRANSFER_SECONDS - 1
            connection.execute("INSERT INTO t VALUES (1)")
        finally:
            nodes.processes[target].send_signal(signal.SIGCONT)
