"""Tests that the benchmark detects the end of an HTTP, PostgreSQL or gRPC response."""

import socket
import struct
import threading
from collections.abc import Iterator

import pytest

from benchmarks.peer_load import run_clients
from benchmarks.wire import Failed, Grpc, Http, Postgres, Wire, executed, message, post

RESPONSE = b'HTTP/1.1 200 OK\r\nContent-Length: 14\r\n\r\n{"results":[]}'
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n"


class NoHandshake(Postgres):
    """A PostgreSQL connection that skips the handshake."""

    __slots__ = ()

    def open(self) -> None:
        self._tail = b""


@pytest.fixture
def address() -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def feed_all(wire: Wire, *chunks: bytes) -> list[bool]:
    try:
        return [wire.feed(chunk) for chunk in chunks]
    finally:
        wire.socket.close()


def test_http_response_can_arrive_in_parts(address: str) -> None:
    chunks = RESPONSE[:20], RESPONSE[20:50], RESPONSE[50:], RESPONSE
    assert feed_all(Http(address), *chunks) == [False, False, True, True]


def test_chunked_http_response_ends_with_empty_chunk(address: str) -> None:
    chunks = CHUNKED[:-6], CHUNKED[-6:], CHUNKED, CHUNKED[:-2], CHUNKED[-2:]
    assert feed_all(Http(address), *chunks) == [False, True, True, False, True]


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n",
        b'HTTP/1.1 200 OK\r\nContent-Length: 11\r\n\r\n{"error":1}',
    ],
)
def test_http_error_fails_request(address: str, response: bytes) -> None:
    with pytest.raises(Failed):
        feed_all(Http(address), response)


def test_postgres_ready_message_can_arrive_byte_by_byte(address: str) -> None:
    ready = b"Z\0\0\0\5I"
    expected = [False, True, *[False] * 5, True]
    assert (
        feed_all(NoHandshake(address), b"C\0\0\0\5x", ready, *(bytes([one]) for one in ready))
        == expected
    )


def test_postgres_error_fails_request(address: str) -> None:
    with pytest.raises(Failed):
        feed_all(NoHandshake(address), message(b"E", b"SERROR\0Mno such table\0\0") + b"Z\0\0\0\5I")


def test_bound_statement_contains_values() -> None:
    text = executed("insert", b"fiona")
    assert text.startswith(b"B" + struct.pack("!I", 4 + 1 + 7 + 2 + 2 + 4 + 5 + 2))
    assert b"\0insert\0\0\0\0\1\0\0\0\5fiona\0\0E\0\0\0\x09" in text


def frame(kind: int, flags: int, body: bytes) -> bytes:
    return len(body).to_bytes(3, "big") + bytes([kind, flags]) + b"\0\0\0\1" + body


def test_grpc_response_ends_with_trailers(address: str) -> None:
    whole = frame(1, 4, b"head") + frame(0, 0, b"\0\0\0\0\2ok") + frame(1, 5, b"status")
    assert feed_all(Grpc(address), whole[:10], whole[10:], whole) == [False, True, True]


def test_grpc_trailers_without_message_fail_request(address: str) -> None:
    with pytest.raises(Failed):
        feed_all(Grpc(address), frame(1, 5, b"status"))


def test_clients_send_requests_in_order_and_count_each_operation_once() -> None:
    received_requests: list[bytes] = []

    def serve(server: socket.socket) -> None:
        connection, _ = server.accept()
        with connection:
            while request := connection.recv(65536):
                received_requests.append(request)
                connection.sendall(RESPONSE)

    first, second = post("/first", b"{}"), post("/second", b"{}")
    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=serve, args=(server,))
        thread.start()
        port = server.getsockname()[1]
        measured = run_clients(
            lambda: Http(f"127.0.0.1:{port}"), lambda: (first, second), clients=1, seconds=0.01
        )
        thread.join()
    assert measured.count == measured.latencies.count >= 1
    assert received_requests == [first, second] * (
        measured.count + 1
    )  # Includes one warm-up operation.


def test_server_disconnect_fails_run() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=lambda: server.accept()[0].close())
        thread.start()
        port = server.getsockname()[1]
        with pytest.raises((Failed, ConnectionError)):
            run_clients(lambda: Http(f"127.0.0.1:{port}"), lambda: (b"x",), clients=1, seconds=1.0)
        thread.join()
