"""A stopping node's other databases serve while it is ready, and share its deadline."""

import asyncio
import os
import signal
import sys
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

import raftsql
from raftsql.databases.host import MIN_HAND_OVER_SECONDS, HostServer
from raftsql.replica.database import MAX_HAND_OVER_SECONDS
from raftsql.server.node import NodeServer
from tests.databases.hosts import create_with_row, healthy, query
from tests.support.nodes import STABLE_LEADER, Cluster
from tests.support.server import parse_settings

PATIENT_NODE = """
from raftsql.cli.main import main
from raftsql.replica import handover
handover.GRACE_MS = 600_000
raise SystemExit(main())
"""
"""A node whose handover waits until the open transactions have ended."""


@pytest.mark.e2e
@pytest.mark.slow
def test_other_databases_serve_until_main_has_handed_over(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        one = cluster.node(*STABLE_LEADER)
        arguments = one.command()[len(one.program) :]
        one.launch([sys.executable, "-c", PATIENT_NODE, *arguments], os.environ)
        for _ in range(2):
            cluster.node(*STABLE_LEADER, "--join", one.address)
        cluster.start()
        create_with_row(cluster.url, "orders")
        pid = healthy(one, "orders")["pid"]
        with closing(raftsql.connect(one.url)) as main:
            main.execute("BEGIN IMMEDIATE")  # The handover waits for this transaction.
            os.kill(pid, signal.SIGTERM)  # systemd signals every process.
            one.end_with(signal.SIGTERM)
            one.wait_for(lambda status: status["waiting_for"], "the handover")
            rows = query(one.url + "orders", "SELECT x FROM t", consistency="stale")
            assert rows == [("orders",)]
            (orders,) = one.status()["databases"]
            assert (orders["pid"], orders["ready"]) == (pid, True)
        assert one.wait_for_exit() == 0


@pytest.mark.parametrize(
    ("main_seconds", "left_seconds"),
    [(400, MAX_HAND_OVER_SECONDS - 400), (MAX_HAND_OVER_SECONDS + 3, MIN_HAND_OVER_SECONDS)],
)
async def test_other_databases_get_the_time_that_main_has_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, main_seconds: float, left_seconds: float
) -> None:
    host = HostServer(parse_settings("--data-dir", str(tmp_path / "node")))
    host.supervisor = children = AsyncMock()
    clock = Mock(return_value=0.0)

    async def hand_over_main(_: NodeServer) -> None:
        children.stop.assert_not_called()
        clock.return_value += main_seconds

    with monkeypatch.context() as patch:
        patch.setattr(NodeServer, "transfer_leadership", hand_over_main)
        patch.setattr(asyncio.get_running_loop(), "time", clock)
        await host.transfer_leadership()
    children.stop.assert_awaited_once_with(left_seconds)
    await host.close()
