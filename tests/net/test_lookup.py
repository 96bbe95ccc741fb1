"""Connections between nodes while every DNS lookup takes longer than their timeouts."""

import asyncio
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest

from raftsql.auth.secret import ClusterSecret
from raftsql.databases.tunnels import TunnelDialer
from raftsql.net.dialer import Dialer
from raftsql.net.lookup import look_up
from raftsql_proto.peers_pb2 import RepairStatusRequest
from tests.support.ports import free_port
from tests.support.waiting import until


@dataclass
class NameServer:
    """Resolves "slow" to two addresses, once `responds` is set."""

    responds: threading.Event = field(default_factory=threading.Event)
    lookups: int = 0


@pytest.fixture
def name_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server, resolve = NameServer(), socket.getaddrinfo

    def getaddrinfo(host: Any, port: int, **options: Any) -> Any:
        if host != "slow":
            return resolve(host, port, **options)
        server.lookups += 1
        server.responds.wait(60)
        return [
            *resolve("127.0.0.1", free_port(), **options),
            *resolve("127.0.0.1", port, **options),
        ]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield server
    server.responds.set()


async def test_concurrent_callers_share_a_lookup_but_keep_no_result(
    name_server: NameServer,
) -> None:
    canceled, *waiting = (asyncio.create_task(look_up("slow", 1)) for _ in range(3))
    assert await until(lambda: name_server.lookups)
    canceled.cancel()
    await asyncio.wait([canceled])
    name_server.responds.set()
    assert all(await asyncio.gather(*waiting))
    await look_up("slow", 1)
    assert name_server.lookups == 2


@pytest.mark.parametrize("database", ["main", "other"])
@pytest.mark.parametrize("use", ["probe", "connect", "call"])
async def test_lookup_does_not_count_toward_a_timeout(
    name_server: NameServer, monkeypatch: pytest.MonkeyPatch, database: str, use: str
) -> None:
    dialer = Dialer(ClusterSecret("s" * 64))
    dialer = dialer if database == "main" else TunnelDialer(dialer, "1")
    timeouts, timeout = list[float](), asyncio.timeout
    monkeypatch.setattr(asyncio, "timeout", lambda s: timeouts.append(s) or timeout(60))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"slow:{listener.getsockname()[1]}"
        uses = {
            "probe": lambda: dialer.probe(address),
            "connect": lambda: dialer.connect(address, asyncio.Protocol),
            "call": lambda: dialer.call(address, "RepairStatus", RepairStatusRequest(), 60),
        }
        task = asyncio.ensure_future(uses[use]())
        assert await until(lambda: name_server.lookups)
        assert not timeouts
        name_server.responds.set()
        listener.setblocking(False)
        (await asyncio.get_running_loop().sock_accept(listener))[0].close()
    await asyncio.gather(task, return_exceptions=True)


LOOK_UP_WITH_GRPC = """
import contextlib, sys
from raftsql.cli.main import main
with contextlib.suppress(SystemExit):
    main(["--version"])
import grpc
grpc.insecure_channel(sys.argv[1]).unary_unary("/any/Method")(b"", timeout=60)
"""


@pytest.mark.e2e
def test_program_leaves_grpc_its_asynchronous_resolver() -> None:
    """gRPC's other resolver would block its threads. Only this one can be given a name server."""
    environment = {name: value for name, value in os.environ.items() if "GRPC" not in name}
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        target = f"dns://127.0.0.1:{silent.getsockname()[1]}/node.test:1"
        command = [sys.executable, "-c", LOOK_UP_WITH_GRPC, target]
        with subprocess.Popen(command, env=environment) as program:
            try:
                silent.settimeout(30)
                assert b"node" in silent.recv(512)
            finally:
                program.kill()
