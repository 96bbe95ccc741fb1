"""Bad input on a read stream costs only that stream or request, and gains no access."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import cache
from typing import Any, TypeAlias

import pytest

import raftsql
from raftsql_common import frames
from raftsql_common.frames import Begin, ErrorCode
from raftsql_proto import users_pb2
from tests.reads.clients import PASSWORD, Connect, add_reader, many_pages, value
from tests.reads.read_streams import RawStream
from tests.support.raw_client import message, with_fields
from tests.support.secure_cluster import Secured

pytestmark = pytest.mark.e2e

Open: TypeAlias = Callable[..., RawStream]

PRICE = "SELECT price FROM prices"


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    """One node, on which all streams of a user share one reader."""
    cluster = Secured(tmp_path_factory.mktemp("hostile"), 1, "--max-read-workers", "2")
    try:
        yield cluster.start().with_users()
    finally:
        cluster.stop()


@pytest.fixture
def open_stream(secured: Secured) -> Iterator[Open]:
    token = cache(secured.token)
    with ExitStack() as stack:

        def open_stream(*login: str, for_reads: bool = True) -> RawStream:
            stream = RawStream(secured, secured.nodes[0], token(*login), for_reads=for_reads)
            return stack.enter_context(stream)

        yield open_stream


@pytest.fixture
def neighbor(open_stream: Open) -> Iterator[RawStream]:
    """A read stream of root, whose transaction must survive the test."""
    stream = open_stream("root").reach_reader()
    assert stream.rows(PRICE, transaction=1, begin=Begin.DEFERRED) == [[7]]
    yield stream
    assert stream.rows(PRICE, transaction=1) == [[7]]


@pytest.mark.parametrize("kind", ["wrong", "reused", "another stream's"])
def test_bad_ticket_closes_its_connection(
    open_stream: Open, neighbor: RawStream, kind: str
) -> None:
    stream, waiting = open_stream("root"), open_stream("root")
    tickets = {
        "wrong": bytes(len(stream.handover.ticket)),
        "reused": neighbor.handover.ticket,
        "another stream's": waiting.handover.ticket,
    }
    stream.restart_tls()
    stream.socket.sendall(tickets[kind])
    with suppress(ConnectionError):
        assert stream.socket.recv(1) == b""
    assert waiting.reach_reader().rows(PRICE) == [[7]]


def test_ticket_without_tls_closes_its_connection(open_stream: Open, neighbor: RawStream) -> None:
    stream = open_stream("root")
    stream.end_tls()
    stream.socket.sendall(b"\0" + stream.handover.ticket)
    with suppress(ConnectionError):
        while alert := stream.socket.recv(1 << 16):
            assert b"127.0.0.1" not in alert


def test_stalled_handovers_expire(open_stream: Open, neighbor: RawStream) -> None:
    silent, in_handshake, without_ticket = stalled = [open_stream("root") for _ in range(3)]
    silent.end_tls()
    in_handshake.end_tls()
    in_handshake.socket.sendall(b"\x16\x03\x01\x02\x00\x01")  # The start of a ClientHello.
    without_ticket.restart_tls()
    without_ticket.socket.sendall(without_ticket.handover.ticket[:-1])
    assert neighbor.rows(PRICE) == [[7]]
    assert all(stream.is_closed_without_response() for stream in stalled)


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(message(b"\xc1"), id="not msgpack"),
        pytest.param(message(b""), id="empty"),
        pytest.param(frames.encode_message([1, "two"]), id="not frames"),
        pytest.param(message(b"\x91\x81\xa1x" + b"\x91" * 100_000 + b"\0"), id="deeply nested"),
        pytest.param(frames.MAX_REQUEST_BYTES.to_bytes(4, "big"), id="oversized"),
        pytest.param(frames.encode_message([frames.Hello(frames.PROTOCOL)]), id="second hello"),
        pytest.param(frames.encode_message([frames.CloseWriteSession(1)]), id="close session"),
    ],
)
def test_malformed_message_closes_its_stream(
    open_stream: Open, neighbor: RawStream, data: bytes
) -> None:
    stream = open_stream("root").reach_reader()
    stream.socket.sendall(data)
    assert stream.is_closed_without_response()


def run_frame(sql: str, work: int = frames.Work.EXECUTE, **fields: Any) -> frames.Run:
    return frames.Run(1, work, frames.encode(frames.Statement(sql)), **fields)


REJECTED_REQUESTS = {
    "write": run_frame("DELETE FROM prices"),
    "write after WITH": run_frame("WITH t AS (SELECT 1) DELETE FROM prices RETURNING *"),
    "write after a query": run_frame("SELECT 1; DELETE FROM prices"),
    "attach": run_frame("ATTACH ':memory:' AS another"),
    "pragma": run_frame("PRAGMA query_only = 0"),
    "script": run_frame(PRICE, frames.Work.SCRIPT),
    "lock": run_frame(PRICE, transaction=1, begin=Begin.IMMEDIATE),
    "unknown begin": run_frame(PRICE, transaction=1, begin=99),
    "unknown transaction": run_frame(PRICE, transaction=1),
    "large query": run_frame(PRICE + " " * frames.MAX_QUERY_BYTES),
    "malformed body": frames.Run(1, frames.Work.EXECUTE, b"\xc1"),
    "nested parameter": frames.Run(1, frames.Work.EXECUTE, frames.encode(["SELECT ?", [[1]]])),
    "huge integer": frames.Run(1, frames.Work.EXECUTE, frames.encode(["SELECT ?", [2**64 - 1]])),
    "unknown field": with_fields(run_frame(PRICE), later=1),
    "unknown cursor": frames.Fetch(1, 1),
    "commit": frames.Commit(1, 1),
    "open session": frames.OpenWriteSession(1, b"nonce", 1_000),
    "watch": frames.Watch(1),
}


@pytest.mark.parametrize("name", REJECTED_REQUESTS)
def test_anything_but_a_query_fails_only_its_request(
    open_stream: Open, neighbor: RawStream, name: str
) -> None:
    stream = open_stream("root").reach_reader()
    stream.send(REJECTED_REQUESTS[name])
    assert isinstance(stream.response(1), frames.ErrorResponse)
    assert stream.rows(PRICE) == [[7]]


def test_query_cannot_claim_to_come_from_another_user(open_stream: Open) -> None:
    stream = open_stream("eva").reach_reader()
    for user in (0, 1, 2):
        result = stream.run("SELECT * FROM secrets", user=user)
        assert frames.decode_result(result.payload).error_code == ErrorCode.PERMISSION_DENIED


def test_only_its_own_user_can_continue_a_transaction(
    root: Any, open_stream: Open, neighbor: RawStream
) -> None:
    count = "SELECT n FROM counter"
    assert neighbor.rows(count, transaction=2, begin=Begin.DEFERRED) == [[0]]
    root.execute("UPDATE counter SET n = 1")
    continues = frames.Continued(neighbor.handover.stream, 2)

    thief = open_stream("ann", for_reads=False)
    thief.run("BEGIN", transaction=5, begin=Begin.DEFERRED, continues=continues)
    assert isinstance(thief.run(count, transaction=5), frames.ErrorResponse)
    assert neighbor.rows(count, transaction=2) == [[0]]

    owner = open_stream("root", for_reads=False)
    owner.run("BEGIN", transaction=5, begin=Begin.DEFERRED, continues=continues)
    assert owner.rows(count, transaction=5) == [[0]]


def test_revocation_reaches_an_open_snapshot_and_a_partly_fetched_result(
    secured: Secured, connect: Connect
) -> None:
    user = add_reader(secured)
    url = secured.url(secured.port, user, PASSWORD)
    in_transaction = connect(url, autocommit=False)
    assert value(in_transaction, PRICE) == 7
    rows = connect(url).execute(many_pages("prices"))
    secured.change(user, revoke=users_pb2.RevokePermission())
    with pytest.raises(raftsql.ProgrammingError, match="prices"):
        in_transaction.execute(PRICE)
    with pytest.raises(raftsql.ProgrammingError, match="prices"):
        rows.fetchall()


@pytest.mark.parametrize("change", [{"remove": True}, {"password": "another long word"}], ids=str)
def test_ending_a_login_closes_its_read_streams(
    secured: Secured, open_stream: Open, neighbor: RawStream, change: dict[str, Any]
) -> None:
    user = add_reader(secured)
    stream, unfinished = open_stream(user, PASSWORD).reach_reader(), open_stream(user, PASSWORD)
    assert stream.rows(PRICE, transaction=1, begin=Begin.DEFERRED) == [[7]]
    secured.change(user, **change)
    with suppress(OSError):
        stream.start(PRICE, transaction=1)
    assert stream.is_closed_without_response()
    with pytest.raises((OSError, AssertionError)):
        unfinished.reach_reader()
