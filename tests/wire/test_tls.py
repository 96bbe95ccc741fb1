"""Encrypted calls between both implementations, and what is told when one side is mistaken."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import grpc.aio
import pytest

from raftsql_wire import http2
from raftsql_wire.http2 import Unpacker
from raftsql_wire.server import Server
from tests.security.authority import Authority
from tests.wire.callers import OnAsyncio
from tests.wire.raw import GREETING, Raw, call, message
from tests.wire.talking import LIMITS, STEADY, Talk, channel_to, ours

MIB = 1 << 20


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    found = Authority(tmp_path_factory.mktemp("tls"), "ca")
    found.sign("node")
    return found


@pytest.fixture(scope="module")
def stranger(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("other"), "other")


def files(authority: Authority) -> tuple[Path, Path]:
    """The certificate of this machine, and its key."""
    return authority.folder / "node.crt", authority.folder / "node.key"


def serving(authority: Authority, *, asks: bool = False) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*files(authority))
    context.set_alpn_protocols(["h2"])
    if asks:
        context.load_verify_locations(authority.certificate)
        context.verify_mode = ssl.CERT_REQUIRED
    return context


def calling(believes: Authority, shows: Authority | None = None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(believes.certificate)
    context.set_alpn_protocols(["h2"])
    if shows is not None:
        context.load_cert_chain(*files(shows))
    return context


@asynccontextmanager
async def tls(talk: Talk, context: ssl.SSLContext) -> AsyncIterator[int]:
    server = Server(limits=LIMITS, keepalive=STEADY)
    server.add_generic_rpc_handlers((talk.handlers(),))
    port = server.listen("127.0.0.1", 0, lambda: context)
    await server.start()
    try:
        yield port
    finally:
        await server.stop(None)


async def check(channel: object) -> None:
    """Messages in both directions, small and large."""
    caller = OnAsyncio(channel)
    assert await caller.ask("same", b"x") == b"x"
    assert await caller.ask("same", b"x" * 3 * MIB) == b"x" * 3 * MIB
    said = [b"y" * (number * 999) for number in range(100)]
    assert await caller.talk("each", said) == said
    assert await caller.listen("count", b"300 3") == [bytes([n % 256]) * 3 for n in range(300)]
    await caller.close()


async def test_both_sides_are_ours(talk: Talk, authority: Authority) -> None:
    async with tls(talk, serving(authority, asks=True)) as port:
        await check(channel_to(port, tls=calling(authority, shows=authority)))


async def test_grpcio_calls(talk: Talk, authority: Authority) -> None:
    certificate, key = (path.read_bytes() for path in files(authority))
    shown = grpc.ssl_channel_credentials(authority.certificate.read_bytes(), key, certificate)
    async with tls(talk, serving(authority, asks=True)) as port:
        await check(grpc.aio.secure_channel(f"127.0.0.1:{port}", shown))


@asynccontextmanager
async def grpcio(talk: Talk, authority: Authority, *, asks: bool) -> AsyncIterator[int]:
    certificate, key = (path.read_bytes() for path in files(authority))
    shown = grpc.ssl_server_credentials(
        [(key, certificate)], authority.certificate.read_bytes(), asks
    )
    server = grpc.aio.server(options=[("grpc.max_receive_message_length", -1)])
    server.add_generic_rpc_handlers((talk.handlers(),))
    port = server.add_secure_port("127.0.0.1:0", shown)
    await server.start()
    yield port
    await server.stop(None)


async def test_grpcio_serves(talk: Talk, authority: Authority) -> None:
    async with grpcio(talk, authority, asks=True) as port:
        await check(channel_to(port, tls=calling(authority, shows=authority)))


async def told(port: int, tls: ssl.SSLContext | None) -> str:
    """Why a call fails."""
    async with channel_to(port, tls=tls) as channel:
        with pytest.raises(grpc.RpcError) as failed:
            await channel.unary_unary("/Talk/same")(b"")
        assert failed.value.code() is grpc.StatusCode.UNAVAILABLE
        return str(failed.value.details())


async def test_a_server_of_another_authority_is_not_believed(
    talk: Talk, authority: Authority, stranger: Authority
) -> None:
    async with tls(talk, serving(authority)) as port:
        assert "CERTIFICATE_VERIFY_FAILED" in await told(port, calling(stranger))


async def test_a_client_without_a_certificate_is_told_so(talk: Talk, authority: Authority) -> None:
    async with tls(talk, serving(authority, asks=True)) as port:
        assert "need a client's certificate" in await told(port, calling(authority))
    async with grpcio(talk, authority, asks=True) as port:
        assert "certificate" in (await told(port, calling(authority))).lower()


async def test_a_plain_client_at_a_port_with_tls(talk: Talk, authority: Authority) -> None:
    async with tls(talk, serving(authority)) as port:
        assert "does it use TLS" in await told(port, None)
    async with grpcio(talk, authority, asks=False) as port:
        assert "does it use TLS" in await told(port, None)


async def test_a_client_with_tls_at_a_plain_port(talk: Talk, authority: Authority) -> None:
    async with ours(talk) as port:
        assert "TLS" in await told(port, calling(authority))


async def test_who_shakes_hands_while_the_server_stops_is_sent_away(
    talk: Talk, authority: Authority
) -> None:
    async with tls(talk, serving(authority)) as port:
        connected = socket.create_connection(("127.0.0.1", port))
        connected.setblocking(False)
        async with channel_to(port, tls=calling(authority)) as channel:
            await channel.channel_ready()  # The server has taken the other connection, too.
    reader, writer = await asyncio.open_connection(
        sock=connected, ssl=calling(authority), server_hostname="127.0.0.1"
    )
    try:
        peer = Raw(reader, writer)
        await peer.send(GREETING, call(1), message(1, b"", http2.END_STREAM))
        _, ended = await peer.until(http2.HEADERS)
        assert dict(Unpacker().fields(ended)).get("grpc-status") == "14"
    finally:
        writer.transport.abort()
