"""The listener and the gRPC server behind it, on real sockets, with both event loops."""

import asyncio
import os
import resource
import shutil
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import grpc
import pytest

from raftsql.api.grpc import frame_meter
from raftsql.api.grpc.server import CLIENT_OPTIONS, GrpcServer
from raftsql.auth.authenticator import Audit, Authenticator
from raftsql.auth.derived_certificates import NODE_NAME
from raftsql.auth.secret import new_secret
from raftsql.limits import budget, quota
from raftsql.limits.budget import GuestBudget
from raftsql.limits.quota import HTTP_BYTES, Quotas
from raftsql.net import listener
from raftsql.net.calls import STATUS
from raftsql.net.dialer import Dialer, bearer
from raftsql.net.listener import AcceptedConnection, Listener, PortKind, frames_or_grpc
from raftsql.sql.access import Access, AddUser, Role, apply_change
from raftsql.util.clock import until
from tests.support import raw_http2 as http2
from tests.support.fake_nodes import DIALER

pytestmark = pytest.mark.slow

UPLOAD, DOWNLOAD = "/raftsql.v1.Database/Execute", "/raftsql.v1.Database/Query"
WATCH = "/grpc.health.v1.Health/Watch"
MEGABYTE = bytes(1 << 20)

Run = Callable[[Callable[["Port"], Awaitable[None]]], None]


class Echo(asyncio.Protocol):
    """A protocol that echoes its input. A client authenticates by sending `login`."""

    def __init__(self, connection: AcceptedConnection, record: Callable[[int], None]) -> None:
        self._connection = connection
        self._record = record

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._record(len(data))
        if data == b"login":
            self._connection.mark_authenticated()
        self._transport.write(data)


class Port:
    """A listener with an echo protocol and a few gRPC methods, and the sockets of its clients."""

    def __init__(self, sockets: ExitStack) -> None:
        self.loop = asyncio.get_running_loop()
        self.connections: list[AcceptedConnection] = []
        self.received: list[int] = []
        """The number of bytes that each of `connections` has received."""
        self.largest_input = 0
        self.megabytes_sent = 0
        self._sockets = sockets
        self.authenticator = Authenticator(Audit(), DIALER.secret)
        access = Access()
        for index, name in enumerate(("root", "other"), start=1):
            access = apply_change(access, AddUser(name, b"", Role.ADMIN), by=1, index=index)
        self.authenticator.attach(lambda: access)
        self.quotas = Quotas()
        self.server = GrpcServer(
            self.authenticator, self.quotas, CLIENT_OPTIONS, self._add_services
        )
        self.budget = GuestBudget()
        choose = frames_or_grpc(frames=self._echo, grpc=self.server.accept)
        self.listener = Listener(self.budget, choose)
        self.number = self.listener.bind("127.0.0.1:0", PortKind.SHARED, DIALER.tls.server_context)

    def _add_services(self, server: grpc.aio.Server) -> None:
        admin = {"Status": grpc.unary_unary_rpc_method_handler(self._measure, bytes)}
        database = {
            "Execute": grpc.stream_unary_rpc_method_handler(self._count, bytes),
            "Query": grpc.unary_stream_rpc_method_handler(self._download, bytes),
        }
        health = {"Watch": grpc.unary_stream_rpc_method_handler(self._watch, bytes)}
        server.add_generic_rpc_handlers(
            [
                grpc.method_handlers_generic_handler("raftsql.v1.Admin", admin),
                grpc.method_handlers_generic_handler("raftsql.v1.Database", database),
                grpc.method_handlers_generic_handler("grpc.health.v1.Health", health),
            ]
        )

    def _echo(self, connection: AcceptedConnection) -> Echo:
        number = len(self.connections)
        self.connections.append(connection)
        self.received.append(0)

        def record(size: int) -> None:
            self.received[number] += size
            self.largest_input = max(self.largest_input, size)

        return Echo(connection, record)

    async def _measure(self, request: bytes, _: object) -> bytes:
        return b"%d" % len(request)

    async def _count(self, requests: AsyncIterator[bytes], _: object) -> bytes:
        return b"%d" % sum([len(request) async for request in requests])

    async def _download(self, request: bytes, _: object) -> AsyncIterator[bytes]:
        for self.megabytes_sent in range(1, int(request) + 1):
            yield MEGABYTE

    async def _watch(self, *_: object) -> AsyncIterator[bytes]:
        yield b"serving"
        await asyncio.Event().wait()

    def token(self, user: str = "root") -> str:
        return self.authenticator.token_of(self.authenticator.access().users[user])

    def channel(self) -> grpc.aio.Channel:
        options = [("grpc.use_local_subchannel_pool", 1)]
        return grpc.aio.insecure_channel(f"127.0.0.1:{self.number}", options)

    async def connect(self, first: bytes = b"", source: str = "127.0.0.1") -> socket.socket:
        client = self._sockets.enter_context(socket.socket())
        client.setblocking(False)
        client.bind((source, 0))
        await self.loop.sock_connect(client, ("127.0.0.1", self.number))
        client.send(first)
        return client

    async def connect_as_node(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection(
            "127.0.0.1", self.number, ssl=DIALER.tls.client_context(), server_hostname=NODE_NAME
        )

    async def echoes(self, client: socket.socket, data: bytes = b"ping") -> bool:
        with suppress(ConnectionError):
            client.send(data)
            return await self.loop.sock_recv(client, 100) == data
        return False

    async def until_closed(self, client: socket.socket) -> None:
        with suppress(ConnectionError):
            while await self.loop.sock_recv(client, 1 << 20):
                pass


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Iterator[Run]:
    """Run a scenario against a new `Port`, and fail if any event loop callback raises an
    exception.
    """
    errors: list[Any] = []

    async def serve(scenario: Callable[[Port], Awaitable[None]]) -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        with ExitStack() as sockets:
            port = Port(sockets)
            await port.server.start()
            port.listener.start()
            try:
                async with asyncio.timeout(30):
                    await scenario(port)
            finally:
                port.listener.close()
                await port.server.stop(None)
                port.authenticator.close()
        await asyncio.sleep(0.01)  # Transports close their sockets in a later iteration.

    with asyncio.Runner(loop_factory=pytest.importorskip(request.param).new_event_loop) as runner:
        yield lambda scenario: runner.run(serve(scenario))
    assert errors == []


def open_sockets() -> int:
    links = []
    for path in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            links.append(str(path.readlink()))
    return sum(link.startswith("socket:") for link in links)


def call(method: str, token: str, request: bytes) -> bytes:
    """Return the bytes that open an HTTP/2 connection and make one gRPC call.

    The bytes also grant the server a very large flow-control window.
    """
    headers, _ = http2.call_headers(method, f"Bearer {token}")
    window = (1 << 30).to_bytes(4)
    return (
        http2.PREFACE
        + http2.frame(http2.SETTINGS, payload=b"\0\4" + window)
        + http2.frame(http2.WINDOW_UPDATE, payload=window)
        + http2.frame(http2.HEADERS, http2.END_HEADERS, 1, headers)
        + http2.frame(http2.DATA, http2.END_STREAM, 1, http2.message(request))
    )


async def settled(value: Callable[[], int]) -> int:
    """Wait until the counter that `value` returns is positive and has stopped growing, and return
    it.
    """
    before = 0
    while not before or before != value():
        before = value()
        await asyncio.sleep(0.2)
    return before


# The listener.


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="counts sockets in /proc")
def test_closes_unauthenticated_connections_in_every_state(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(port: Port) -> None:
        before = open_sockets()
        user = await port.connect()
        assert await port.echoes(user, b"login")
        monkeypatch.setattr(budget, "TIMEOUT_SECONDS", 0.5)
        monkeypatch.setattr(budget, "MAX_BYTES", 4_096)
        stalled = http2.PREFACE + http2.frame(0x42) * 1_000
        starts = (
            b"",
            b"P",
            b"hello",
            b"\x16\x03\x01",
            http2.client_hello(),
            http2.PREFACE,
            stalled,
        )
        for client in [await port.connect(first) for first in starts]:
            await port.until_closed(client)
            client.close()
        assert await port.echoes(user)
        user.close()
        assert await until(lambda: open_sockets() <= before, 10)

    run(scenario)


def test_evicts_the_oldest_connection_of_the_busiest_host(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "MAX_ADMITTED", 3)
    monkeypatch.setattr(budget, "EVICTION_AGE_SECONDS", 0.05)
    monkeypatch.setattr(budget, "TIMEOUT_SECONDS", 60)

    async def scenario(port: Port) -> None:
        clients = []
        for source in ("127.0.0.1", "127.0.0.2", "127.0.0.2", "127.0.0.3"):
            clients.append(await port.connect(source=source))
            assert await port.echoes(clients[-1])
        assert [await port.echoes(client) for client in clients] == [True, False, True, True]

    run(scenario)


def test_admits_another_host_before_a_queued_flood(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "MAX_ADMITTED", 2)
    monkeypatch.setattr(budget, "MAX_WAITING", 50)
    monkeypatch.setattr(budget, "EVICTION_AGE_SECONDS", 0.2)

    async def scenario(port: Port) -> None:
        for _ in range(100):
            await port.connect(b"flood", "127.0.0.2")
        assert await port.echoes(await port.connect())
        assert len(port.connections) < 40

    run(scenario)


def test_burst_of_logins_waits_instead_of_evicting(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "MAX_ADMITTED", 2)
    monkeypatch.setattr(budget, "EVICTION_AGE_SECONDS", 60)

    async def scenario(port: Port) -> None:
        for client in [await port.connect() for _ in range(20)]:
            assert await port.echoes(client, b"login")

    run(scenario)


def test_stops_reading_at_the_byte_limit_until_the_client_authenticates(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "MAX_BYTES", 4 * budget.SLOT_BYTES)
    monkeypatch.setattr(budget, "TIMEOUT_SECONDS", 60)

    async def scenario(port: Port) -> None:
        data = os.urandom(10 * budget.SLOT_BYTES)
        client, echoed = await port.connect(b"x" + data), b""
        while len(echoed) < budget.MAX_BYTES:
            echoed += await port.loop.sock_recv(client, len(data))
        for _ in range(3):  # A flood would be read while this other client has its turns.
            assert await port.echoes(await port.connect())
        assert port.received[0] == budget.MAX_BYTES
        port.connections[0].mark_authenticated()
        while len(echoed) <= len(data):
            echoed += await port.loop.sock_recv(client, len(data))
        assert echoed == b"x" + data

    run(scenario)


def test_decrypts_tiny_tls_records_in_small_steps(run: Run) -> None:
    async def scenario(port: Port) -> None:
        reader, writer = await port.connect_as_node()
        for _ in range(500):
            writer.write(b"x")
        await reader.readexactly(500)
        assert port.largest_input <= budget.SLOT_BYTES // 20  # A record takes more than 20 bytes.
        writer.transport.abort()

    run(scenario)


def test_tls_carries_large_messages_and_closes_cleanly(run: Run) -> None:
    async def scenario(port: Port) -> None:
        reader, writer = await port.connect_as_node()
        data = os.urandom(3 << 20)
        for message in (b"login", data):
            writer.write(message)
            assert await reader.readexactly(len(message)) == message
        writer.close()
        await writer.wait_closed()

    run(scenario)


def test_reserves_file_descriptors(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(port: Port) -> None:
        lowest_free = os.dup(0)
        os.close(lowest_free)
        with monkeypatch.context() as patch:
            patch.setattr(resource, "getrlimit", lambda _: (lowest_free + 2, 0))
            assert not await port.echoes(await port.connect())
        assert await port.echoes(await port.connect())

    run(scenario)


def test_only_a_node_of_the_cluster_completes_the_handshake(run: Run) -> None:
    async def echoes(port: Port, context: ssl.SSLContext) -> bool:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", port.number, ssl=context, server_hostname=NODE_NAME
        )
        writer.write(b"ping")
        try:
            return await reader.read(4) == b"ping"
        except OSError:
            return False
        finally:
            writer.transport.abort()

    async def scenario(port: Port) -> None:
        assert not await echoes(port, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        assert not await echoes(port, Dialer(new_secret()).tls.client_context())
        assert await echoes(port, Dialer(DIALER.secret).tls.client_context())
        assert await port.echoes(await port.connect())
        assert [connection.is_node for connection in port.connections] == [True, False]

    run(scenario)


def test_listens_on_ipv6(run: Run) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")

    async def scenario(port: Port) -> None:
        number = port.listener.bind("[::1]:0", PortKind.SHARED, DIALER.tls.server_context)
        port.listener.start()
        with socket.create_connection(("::1", number)) as client:
            client.setblocking(False)
            assert await port.echoes(client)
        (connection,) = port.connections
        assert connection.peer.startswith("ipv6:[::1]:")
        assert connection.is_local

    run(scenario)


async def test_reports_an_address_in_use() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(OSError, match=f"{address}: address already in use"):
            Listener(GuestBudget(), lambda *_: None).bind(address, PortKind.CLIENTS, None)


@pytest.mark.parametrize(
    ("client", "server", "is_local"),
    [
        ("127.0.0.11", "127.0.0.1", True),
        ("::ffff:127.0.0.11", "::ffff:127.0.0.1", True),
        ("192.0.2.1", "192.0.2.1", True),
        ("192.0.2.2", "192.0.2.1", False),
        ("::ffff:192.0.2.2", "::ffff:192.0.2.1", False),
        ("2001:db8::2", "2001:db8::1", False),
    ],
)
def test_recognizes_local_clients(client: str, server: str, is_local: bool) -> None:
    assert listener._is_local(client, server) is is_local


# The gRPC server.


def test_first_request_may_be_large_only_with_valid_credentials(run: Run) -> None:
    async def scenario(port: Port) -> None:
        async with port.channel() as channel:
            status = channel.unary_unary(STATUS)
            assert await status(MEGABYTE * 7, metadata=bearer(port.token())) == b"%d" % (7 << 20)
            too_large = status(MEGABYTE * 9, metadata=bearer(port.token()))
            assert await too_large.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        async with port.channel() as channel:
            rejected = channel.unary_unary(STATUS)(MEGABYTE, metadata=bearer("rt1.forged"))
            assert await rejected.code() is grpc.StatusCode.UNAUTHENTICATED

    run(scenario)


def test_unauthenticated_calls_are_limited_but_cannot_prevent_a_login(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "MAX_CALLS", 3)
    monkeypatch.setattr(budget, "TIMEOUT_SECONDS", 60)

    async def scenario(port: Port) -> None:
        async with port.channel() as first, port.channel() as second, port.channel() as user:
            watches = []
            for channel in (first, first, second):
                watches.append(channel.unary_stream(WATCH)(b""))
                assert await watches[-1].read() == b"serving"
            rejected = second.unary_stream(WATCH)(b"")
            assert await rejected.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            assert await user.unary_unary(STATUS)(b"", metadata=bearer(port.token())) == b"0"

    run(scenario)


def test_unauthenticated_frames_are_charged_to_the_budget(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "thread_time", lambda: 0.0)

    async def scenario(port: Port) -> None:
        await port.connect(http2.PREFACE + http2.frame(0x42) * 200)
        assert await until(lambda: bool(port.budget.guests()), 20)
        (guest,) = port.budget.guests()
        assert await until(lambda: guest.source.used_seconds > 200 * frame_meter.FRAME_SECONDS, 20)

    run(scenario)


def test_rejects_compressed_requests(run: Run) -> None:
    async def scenario(port: Port) -> None:
        async with port.channel() as channel:
            compressed = channel.unary_stream(WATCH)(MEGABYTE, compression=grpc.Compression.Gzip)
            assert await compressed.code() is grpc.StatusCode.UNIMPLEMENTED

    run(scenario)


@pytest.mark.parametrize("is_replaced", [False, True], ids=["deleted", "replaced"])
def test_serves_after_a_cleanup_of_the_temporary_directory(run: Run, is_replaced: bool) -> None:
    async def scenario(port: Port) -> None:
        login, path = bearer(port.token()), await port.server._socket_path()
        async with port.channel() as before, port.channel() as after:
            assert await before.unary_unary(STATUS)(b"", metadata=login) == b"0"
            shutil.rmtree(path.parent)
            with socket.socket(socket.AF_UNIX) as impostor:
                if is_replaced:
                    path.parent.mkdir()
                    impostor.bind(str(path))
                    impostor.listen()
                for channel in (after, before):
                    assert await channel.unary_unary(STATUS)(b"", metadata=login) == b"0"

    run(scenario)


def test_streams_many_megabytes_in_both_directions(run: Run) -> None:
    async def scenario(port: Port) -> None:
        async with port.channel() as channel:
            login = bearer(port.token())
            uploaded = channel.stream_unary(UPLOAD)(iter([MEGABYTE] * 30), metadata=login)
            parts = channel.unary_stream(DOWNLOAD)(b"30", metadata=login)
            assert [part async for part in parts] == [MEGABYTE] * 30
            assert await uploaded == b"%d" % (30 << 20)

    run(scenario)


def test_stops_sending_to_a_client_that_does_not_read(run: Run) -> None:
    async def scenario(port: Port) -> None:
        client = await port.connect(call(DOWNLOAD, port.token(), b"50"))
        assert await settled(lambda: port.megabytes_sent) < 30
        received = 0
        while received < 50 << 20:
            data = await port.loop.sock_recv(client, 1 << 20)
            assert data
            received += len(data)

    run(scenario)


def test_stops_reading_while_the_server_does_not_read(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(port: Port) -> None:
        with socket.create_server(str(tmp_path / "s"), family=socket.AF_UNIX) as server:
            server.setblocking(False)
            monkeypatch.setattr(port.server, "_socket_path", AsyncMock(return_value=tmp_path / "s"))
            client = await port.connect(http2.PREFACE)
            with (await port.loop.sock_accept(server))[0] as accepted:
                (splice,) = port.server._splices.values()
                splice.mark_authenticated(port.quotas[1])
                sent = 0
                frame = http2.frame(http2.DATA, 0, 1, MEGABYTE)

                async def send() -> None:
                    nonlocal sent
                    for sent in range(1, 101):  # noqa: B007
                        await port.loop.sock_sendall(client, frame)

                sending = asyncio.create_task(send())
                assert await settled(lambda: sent) < 50
                received = -len(http2.PREFACE)
                while received < 100 * len(frame):
                    received += len(await port.loop.sock_recv(accepted, 1 << 20))
                await sending

    run(scenario)


def test_half_close_ends_the_connection(run: Run) -> None:
    async def scenario(port: Port) -> None:
        client = await port.connect(call(DOWNLOAD, port.token(), b"1000"))
        assert await until(lambda: port.megabytes_sent > 0, 10)
        client.shutdown(socket.SHUT_WR)
        await port.until_closed(client)
        assert port.megabytes_sent < 1000

    run(scenario)


def set_share(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    """Make the quota of a user who is alone `size` bytes."""
    monkeypatch.setattr(quota, "NODE_BYTES", 2 * size)
    monkeypatch.setattr(quota, "OVERDRAFT_BYTES", 0)


def test_calls_are_charged_to_the_quota(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    set_share(monkeypatch, 7 * HTTP_BYTES)

    async def scenario(port: Port) -> None:
        async with port.channel() as channel:
            await channel.unary_unary(STATUS)(b"", metadata=bearer(port.token()))
            assert await until(lambda: port.quotas.used == HTTP_BYTES, 20)
            watches = []
            for _ in range(6):
                watches.append(channel.unary_stream(WATCH)(b""))
                assert await watches[-1].read() == b"serving"
            rejected = channel.unary_stream(WATCH)(b"")
            assert await rejected.code() is grpc.StatusCode.RESOURCE_EXHAUSTED

    run(scenario)


def test_connections_are_charged_to_the_quota(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    set_share(monkeypatch, 4 * HTTP_BYTES)

    async def scenario(port: Port) -> None:
        async def code(channel: grpc.aio.Channel, user: str) -> grpc.StatusCode:
            return await channel.unary_unary(STATUS)(b"", metadata=bearer(port.token(user))).code()

        async with port.channel() as first, port.channel() as second, port.channel() as third:
            assert await code(first, "root") is grpc.StatusCode.OK
            assert await until(lambda: port.quotas[1].used == HTTP_BYTES, 20)
            port.quotas[1].charge(3 * HTTP_BYTES)
            assert await code(second, "root") is grpc.StatusCode.RESOURCE_EXHAUSTED
            assert await code(third, "other") is grpc.StatusCode.OK
        assert await until(lambda: port.quotas.used == 3 * HTTP_BYTES, 20)

    run(scenario)


def test_frames_of_a_user_are_charged_to_the_quota(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quota, "perf_counter", lambda: 0.0)
    monkeypatch.setattr(quota, "BURST_SECONDS", 0.0)

    async def scenario(port: Port) -> None:
        client = await port.connect(call(STATUS, port.token(), b""))
        assert await until(lambda: port.quotas.used > 0, 20)
        client.send(http2.frame(0x42) * 100)
        assert await until(lambda: port.quotas[1].spend(0) > 99 * frame_meter.FRAME_SECONDS, 20)

    run(scenario)


def test_request_waits_for_its_turn_to_be_received(run: Run) -> None:
    async def scenario(port: Port) -> None:
        async with port.channel() as channel:
            port.quotas[1].receiving = receiving = asyncio.Semaphore(0)
            waiting = channel.unary_unary(STATUS)(b"abc", metadata=bearer(port.token()))
            assert await until(lambda: port.quotas.used == 2 * HTTP_BYTES, 20)
            upload = channel.stream_unary(UPLOAD)(iter([b"ab"]), metadata=bearer(port.token()))
            assert await upload == b"2"
            assert not waiting.done()
            receiving.release()
            assert await waiting == b"3"

    run(scenario)


def test_request_stream_pays_for_the_largest_request(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_share(monkeypatch, 4 * HTTP_BYTES)

    async def scenario(port: Port) -> None:
        async with port.channel() as channel:
            upload = channel.stream_unary(UPLOAD)(metadata=bearer(port.token()))
            assert await upload.code() is grpc.StatusCode.RESOURCE_EXHAUSTED

    run(scenario)


def test_frame_meter_does_not_depend_on_how_the_bytes_arrive() -> None:
    frames = http2.frame(http2.PING, payload=bytes(8)) * 50 + call(STATUS, "", bytes(20_000))[24:]
    stream, totals = http2.PREFACE + frames, []
    for chunk in (1, 7, len(stream)):
        meter, held, total = frame_meter.FrameMeter(), bytearray(), 0.0
        for start in range(0, len(stream), chunk):
            held += stream[start : start + chunk]
            while (step := meter.measure(held))[0]:
                del held[: step[0]]
                total += step[1]
        assert not held
        totals.append(total)
    assert totals == pytest.approx([totals[0]] * 3)
    assert totals[0] > 50 * frame_meter.FRAME_SECONDS + frame_meter.CALL_SECONDS
