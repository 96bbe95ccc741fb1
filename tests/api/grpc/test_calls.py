"""Tests that the Database service limits and releases the resources of calls in flight."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health

from raftsql.api.grpc.database_messages import STATUS_CODES
from raftsql.limits.quota import NODE_BYTES
from raftsql.server.node import NodeServer
from raftsql.session.sql.errors import Category
from raftsql.session.sql.limits import PAGE_BYTES
from raftsql_proto.database_pb2 import ExecuteRequest, QueryRequest
from raftsql_proto.database_pb2_grpc import DatabaseStub
from tests.support.console import served
from tests.support.waiting import until

ENDLESS = QueryRequest(
    sql="WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) "
    "SELECT zeroblob(200000) FROM n"
)


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[NodeServer]:
    async with served(tmp_path) as node:
        yield node.host


@pytest.fixture
async def stub(host: NodeServer) -> AsyncIterator[Any]:
    await host.listen(health.aio.HealthServicer())
    async with grpc.aio.insecure_channel(host.settings.listen) as channel:
        yield DatabaseStub(channel)
    await host.stop_listening(0)


def is_idle(host: NodeServer) -> bool:
    """Return whether the node has no open cursor or request for any client."""
    return all(stream.is_idle for stream in host.clients.streams)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["cancel", "deadline"])
async def test_abandoned_query_releases_its_cursor(host: NodeServer, stub: Any, how: str) -> None:
    await stub.Execute(ExecuteRequest(sql="SELECT 1"))
    call = stub.Query(ENDLESS, timeout=5 if how == "deadline" else None)
    await call.read()
    assert not is_idle(host)
    if how == "cancel":
        call.cancel()
    await until(lambda: is_idle(host))


async def test_charges_calls_to_quota(host: NodeServer, stub: Any) -> None:
    quota = host.clients.quotas.of(None)
    await stub.Execute(ExecuteRequest(sql="SELECT 1"))
    call = stub.Query(ENDLESS)
    await call.read()
    await until(lambda: quota.used > PAGE_BYTES)
    call.cancel()
    await until(lambda: is_idle(host) and quota.used < PAGE_BYTES)
    quota.charge(NODE_BYTES)
    rejected = stub.Execute(ExecuteRequest(sql="CREATE TABLE t(x)"))
    assert await rejected.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert (await rejected.trailing_metadata())["raftsql-outcome"] == "not-applied"
    quota.release(NODE_BYTES)
    await stub.Execute(ExecuteRequest(sql="CREATE TABLE t(x)"))


async def test_stopping_node_rejects_calls(host: NodeServer, stub: Any) -> None:
    await stub.Execute(ExecuteRequest(sql="CREATE TABLE t(x)"))
    await host.clients.drain_clients(0)
    rejected = stub.Execute(ExecuteRequest(sql="INSERT INTO t VALUES (1)"))
    assert await rejected.code() == grpc.StatusCode.UNAVAILABLE
    assert (await rejected.trailing_metadata())["raftsql-outcome"] == "not-applied"


def test_every_category_has_a_status_code() -> None:
    assert STATUS_CODES.keys() == set(Category)
