"""How clients handle each response to the CONNECT request that selects a database."""

import asyncio
import socketserver
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Thread

import pytest

import raftsql
from raftsql_common.routing import Route
from raftsql_driver.conninfo import parse
from raftsql_driver.network.protocol import Handshake, SharedCredentials
from raftsql_shell.admin import AdminClient, ClusterUnreachable, UnknownDatabase


@contextmanager
def responding(response: bytes) -> Iterator[str]:
    """Yield the address of a server that responds to a request, and closes the connection."""

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            while self.rfile.readline().strip():
                pass
            self.wfile.write(response)

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def connect_async(url: str) -> None:
    asyncio.run(raftsql.AsyncConnection.connect(url))


def test_response_may_arrive_in_parts() -> None:
    handshake = Handshake("a:1", SharedCredentials(parse("a:1/shop")))
    for byte in Route.CONNECTED.response():
        assert not handshake.is_routed
        handshake.receive_route(bytes([byte]))
    assert handshake.is_routed


def test_rejects_plaintext_after_the_response() -> None:
    with pytest.raises(raftsql.Unavailable):
        Handshake("a:1", SharedCredentials(parse("a:1/shop"))).receive_route(
            Route.CONNECTED.response() + b"x"
        )


@pytest.mark.parametrize("connect", [raftsql.connect, connect_async])
@pytest.mark.parametrize(
    "response",
    [Route.NOT_RUNNING.response(), Route.CONNECTED.response(), b"", b"HTTP/1.1 404 Nope\r\n\r\n"],
)
def test_driver_tries_nodes_until_one_knows_that_the_database_is_missing(connect, response) -> None:
    with responding(response) as first, responding(Route.NO_SUCH_DATABASE.response()) as second:
        with pytest.raises(raftsql.Unavailable):
            connect(f"{first}/shop?sslmode=verify-full")
        with pytest.raises(raftsql.OperationalError, match="no such database: shop") as raised:
            connect(f"{first},{second}/shop")
    assert not isinstance(raised.value, raftsql.Unavailable)


@pytest.mark.parametrize("variable", ["no_proxy=*", "no_proxy=127.0.0.1,", "http_proxy=http://a:1"])
def test_admin_client_explains_responses_with_any_proxy_setting(variable, monkeypatch) -> None:
    monkeypatch.setenv(*variable.split("="))
    with (
        responding(Route.NOT_RUNNING.response()) as first,
        responding(Route.NO_SUCH_DATABASE.response()) as second,
    ):
        with pytest.raises(ClusterUnreachable, match="not running"):
            AdminClient(parse(f"{first}/shop")).call("Status")
        with pytest.raises(UnknownDatabase):
            AdminClient(parse(f"{first},{second}/shop")).leader()
