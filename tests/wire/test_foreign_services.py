"""A service that others wrote runs here too: grpcio's for health."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from raftsql_wire.server import Server
from tests.wire.talking import LIMITS, STEADY, channel_to

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


@pytest.fixture
async def vitals() -> health.aio.HealthServicer:
    return health.aio.HealthServicer()


@pytest.fixture
async def port(vitals: health.aio.HealthServicer) -> AsyncIterator[int]:
    server = Server(limits=LIMITS, keepalive=STEADY)
    health_pb2_grpc.add_HealthServicer_to_server(vitals, server)
    port = server.listen("127.0.0.1", 0)
    await server.start()
    yield port
    await server.stop(None)


@pytest.fixture(params=["ours", "aio"])
async def channel(request: pytest.FixtureRequest, port: int) -> AsyncIterator[Any]:
    aio = request.param == "aio"
    channel: Any = grpc.aio.insecure_channel(f"127.0.0.1:{port}") if aio else channel_to(port)
    async with channel:
        yield channel


async def test_health_is_asked_and_watched(channel: Any, vitals: health.aio.HealthServicer) -> None:
    stub = health_pb2_grpc.HealthStub(channel)
    assert (await stub.Check(health_pb2.HealthCheckRequest())).status == SERVING
    with pytest.raises(grpc.RpcError) as unknown:
        await stub.Check(health_pb2.HealthCheckRequest(service="nobody"))
    assert unknown.value.code() is grpc.StatusCode.NOT_FOUND
    watching = stub.Watch(health_pb2.HealthCheckRequest())
    assert (await watching.read()).status == SERVING
    await vitals.set("", NOT_SERVING)
    assert (await watching.read()).status == NOT_SERVING
    watching.cancel()
