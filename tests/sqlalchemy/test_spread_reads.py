"""The guide's recipe for spreading reads, on blocking and asyncio engines."""

import time
from contextlib import closing
from itertools import count
from typing import Any

import pytest

pytest.importorskip("sqlalchemy")

from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import greenlet_spawn

from tests.support.admin_cluster import AdminCluster
from tests.support.waiting import WAIT_TIMEOUT_SECONDS

pytestmark = pytest.mark.e2e


def location(nodes: AdminCluster) -> str:
    return f"/?load_balance_hosts=random&host={'&host='.join(nodes.addresses)}"


def check_sessions_see_earlier_writes_on_every_node(engine: Engine, nodes: AdminCluster) -> None:
    @event.listens_for(engine, "begin")
    def read_barrier(connection: Any) -> None:
        connection.connection.dbapi_connection.read_barrier()

    unused = set(nodes.addresses)
    deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
    with closing(nodes.connect()) as other:
        other.execute("CREATE TABLE t AS SELECT 0 a")
        for number in count(1):
            other.execute("UPDATE t SET a = ?", (number,))
            with Session(engine) as session:
                assert session.scalar(text("SELECT a FROM t")) == number
                driver: Any = session.connection().connection.driver_connection
                unused.discard(driver.node)
            if not unused:
                return
            assert time.monotonic() < deadline, f"no read ran on {unused}"


def test_blocking_engine_spreads_reads(nodes: AdminCluster) -> None:
    engine = create_engine(f"raftsql://{location(nodes)}")
    read_engine = engine.execution_options(consistency="session")
    check_sessions_see_earlier_writes_on_every_node(read_engine, nodes)
    engine.dispose()


async def test_asyncio_engine_spreads_reads(nodes: AdminCluster) -> None:
    engine = create_async_engine(f"raftsql+aio://{location(nodes)}")
    read_engine = engine.execution_options(consistency="session").sync_engine
    await greenlet_spawn(check_sessions_see_earlier_writes_on_every_node, read_engine, nodes)
    await engine.dispose()
