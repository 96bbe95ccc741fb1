"""Tests that the Database service limits and releases the resources of calls in flight."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health

from raftsql.api.grpc import database_service
from raftsql.server.node import NodeServer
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


@pytest.mark.parametrize("how", ["cancel", "deadline"])
async def test_abandoned_query_releases_its_cursor(host: NodeServer, stub: Any, how: str) -> None:
    await stub.Execute(ExecuteRequest(sql="SELECT 1"))
    call = stub.Query(ENDLESS, timeout=5 if how == "deadline" else None)
    await call.read()
    assert not is_idle(host)
    if how == "cancel":
        call.cancel()
    await until(lambda: is_idle(host))


async def test_limits_calls_in_flight(
    host: NodeServer, stub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database_service, "MAX_CALLS", 4)
    calls = [stub.Query(ENDLESS), stub.Query(ENDLESS)]
    await asyncio.gather(*(call.read() for call in calls))
    rejected = stub.Execute(ExecuteRequest(sql="CREATE TABLE t(x)"))
    assert await rejected.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert (await rejected.trailing_metadata())["raftsql-outcome"] == "not-applied"
    for call in calls:
        call.cancel()
    await until(lambda: is_idle(host))
    await stub.Execute(ExecuteRequest(sql="CREATE TABLE t(x)"))
