"""How the harness treats a node's readers, and a node that exits by itself."""

from __future__ import annotations

import random
from contextlib import closing

import pytest

import raftsql
from raftsql.replica.reads.protocol import MAX_STATUS_AGE_MS
from raftsql.util import clock
from tests.databases.hosts import query
from tests.faults.nemesis import FAULTS, FaultContext
from tests.faults.networks import network
from tests.faults.node import READ_STREAM
from tests.faults.nodes import FaultyNodes
from tests.support.usage import readers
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


def test_readers_share_the_clock_faults_of_their_node() -> None:
    """A reader on the true clock would find the status stale, and could not answer alone."""
    with network("proxies") as net, FaultyNodes(net, 1) as nodes:
        nodes.knobs[1].monotonic_ppm = -1_000_000
        with closing(raftsql.connect(nodes.url, autocommit=True, timeout=10)) as connection:
            wait_until(lambda: _uses_read_stream(connection, nodes), "a read stream")
            drift = nodes.knobs[1].drift
            wait_until(
                lambda: clock.boot_ms() - drift.reading_ns // 1_000_000 > 2 * MAX_STATUS_AGE_MS,
                "the clocks to differ",
            )
            nodes.pause(1)
            assert connection.execute("SELECT 1", consistency="stale").fetchall() == [(1,)]
            nodes.resume(1)


def test_reads_continue_after_readers_are_killed() -> None:
    with (
        network("proxies") as net,
        FaultyNodes(net, 1) as nodes,
        closing(raftsql.connect(nodes.url, autocommit=True)) as connection,
    ):
        wait_until(lambda: _uses_read_stream(connection, nodes), "a read stream")
        pid = nodes.processes[1].pid
        killed = set(readers(pid))
        assert killed
        FAULTS["kill readers"].begin(FaultContext(nodes, random.Random(1)))
        wait_until(lambda: not killed & set(readers(pid)), "the readers to exit")
        wait_until(lambda: _uses_read_stream(connection, nodes), "another read stream")


def _uses_read_stream(connection: raftsql.Connection, nodes: FaultyNodes) -> bool:
    assert connection.execute("SELECT 1", consistency="stale").fetchall() == [(1,)]
    return nodes.read_paths().endswith(READ_STREAM)
