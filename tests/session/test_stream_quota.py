"""Tests of what a stream charges to its user's quota, and of what it denies to non-writers."""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import apsw
import pytest

from raftsql.limits import quota
from raftsql.limits.quota import CONNECTION_BYTES, REQUEST_BYTES
from raftsql.session import responses
from raftsql.session.admission import LONG_BYTES
from raftsql.session.forwarding import ForwardingNode
from raftsql.sql.timeouts import DEFAULT_TIMEOUTS
from raftsql_common import frames
from raftsql_common.frames import Begin, Commit, Fetch, Rollback, Run, encode
from raftsql_common.request_options import Consistency, StatementOptions
from raftsql_common.stored_types import MAX_ERROR_CHARACTERS, Done, ErrorCode, Statement, Work
from tests.session.stream_harness import StreamHarness, decode_response, single_node_stage
from tests.session.test_client_stream import ANN, EVE, NUMBERS, REA, logged_in
from tests.support.replica_harness import ReplicaHarness

INSERT = "INSERT INTO t (y) VALUES (1)"
NEVER: dict[str, Any] = {
    "options": StatementOptions(consistency=Consistency.SESSION),
    "token": 1 << 40,
}
"""The fields of a read that waits for a bookmark that doesn't exist."""


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[ReplicaHarness]:
    stage = single_node_stage(tmp_path)
    yield stage
    stage.io.close()


@pytest.fixture
def client(stage: ReplicaHarness) -> StreamHarness:
    return StreamHarness(stage)


@pytest.fixture
def small_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota, "NODE_BYTES", 1 << 20)


def charged(client: StreamHarness) -> int:
    """Return the number of bytes that are charged in addition to the client's connection."""
    return client.service.quotas.used - CONNECTION_BYTES


@pytest.mark.usefixtures("small_node")
@pytest.mark.parametrize(("size", "accepted"), [(0, 123), (200_000, 2)])
def test_waiting_reads_are_limited_by_number_and_size(
    client: StreamHarness, size: int, accepted: int
) -> None:
    reads = [client.run("SELECT ?", bytes(size), **NEVER) for _ in range(accepted + 1)]
    (rejected,) = client.send(*reads)
    assert (rejected.id, rejected.error_code) == (reads[-1].id, ErrorCode.OVERLOADED)
    client.stream.close()
    assert client.service.quotas.used == 0
    client.stage.advance(1)  # The canceled reads end now.
    assert client.service.quotas.used == 0


@pytest.mark.usefixtures("small_node")
def test_open_transaction_can_finish_when_the_quota_is_used_up(client: StreamHarness) -> None:
    client.execute(INSERT, transaction=1, begin=Begin.IMMEDIATE)
    assert client.send(*[client.run("SELECT 1", **NEVER) for _ in range(200)])
    new = client.execute(INSERT, transaction=2, begin=Begin.IMMEDIATE)
    assert new.error_code == ErrorCode.OVERLOADED
    assert client.execute(INSERT, transaction=1) == Done(1, 2)
    assert decode_response(client.request(Commit(client.next_id(), 1))) == Done(-1, 0)


@pytest.mark.usefixtures("small_node")
@pytest.mark.parametrize(("begin", "accepted"), [(Begin.DEFERRED, 124), (Begin.CONCURRENT, 3)])
def test_open_transactions_are_limited(client: StreamHarness, begin: Begin, accepted: int) -> None:
    for number in range(1, accepted + 1):
        assert client.execute("BEGIN", transaction=number, begin=begin) == Done(0, 0)
    assert client.execute("BEGIN", transaction=999, begin=begin).error_code == ErrorCode.OVERLOADED
    client.stream.close()
    assert client.service.quotas.used == 0


@pytest.mark.parametrize("begin", [Begin.IMMEDIATE, Begin.CONCURRENT])
@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
def test_charge_ends_with_the_transaction(client: StreamHarness, begin: Begin, end: str) -> None:
    client.execute(INSERT, transaction=1, begin=begin)
    assert charged(client) >= REQUEST_BYTES
    client.stage.io.database_paused = True
    client.stream.receive([client.run(end, transaction=1)])
    client.stage.io.database_paused = False
    assert len(client.send()) == 1
    assert charged(client) == 0


@pytest.mark.parametrize("is_queued", [False, True])
def test_charge_ends_when_a_commit_is_rejected(client: StreamHarness, is_queued: bool) -> None:
    client.stage.io.database_paused = is_queued
    client.send(client.run(INSERT, transaction=1, begin=Begin.IMMEDIATE))
    commit = Commit(client.next_id(), 1)
    if is_queued:
        client.stream.receive([commit])
    client.stage.io.database_paused = False
    client.stage.lose_leadership()
    responses = client.send() if is_queued else client.send(commit)
    assert (type(responses[-1]), responses[-1].id) == (frames.ErrorResponse, commit.id)
    assert charged(client) == 0


def test_charge_of_a_watch_ends_when_it_is_canceled(client: StreamHarness) -> None:
    client.service.replica_loop.watches = Mock()  # type: ignore[attr-defined]
    client.send(frames.Watch(1, tables=["t" * 10_000]))
    assert charged(client) > REQUEST_BYTES + 10_000
    client.send(frames.Cancel(1))
    assert charged(client) == 0


def test_rollback_with_reused_id_does_not_release_open_request(client: StreamHarness) -> None:
    read = client.run("SELECT 1", **NEVER)
    client.send(read, Rollback(read.id, 9))
    assert len(client.stream.requests) == 1
    assert charged(client) > REQUEST_BYTES


@pytest.mark.usefixtures("small_node")
def test_forwarded_requests_count_against_their_own_user(client: StreamHarness) -> None:
    client.stream.forwarding_node = ForwardingNode(2)
    assert client.send(*[client.run("SELECT 1", user=EVE.number, **NEVER) for _ in range(100)])
    assert client.execute("SELECT 1", user=ANN.number) == [[1]]


def test_column_names_count_toward_size_of_page(
    client: StreamHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(responses, "MAX_QUEUED_BYTES", 1_000)
    assert client.execute(f"SELECT *, * FROM (SELECT 1 AS {'x' * 600})").code == apsw.SQLITE_TOOBIG


def test_error_of_a_read_is_small(client: StreamHarness) -> None:
    """A huge error would use up the memory of the connection that a follower's clients share."""
    response = client.request(client.run("SELECT json_extract('{}', printf('%.100000c', 'x'))"))
    assert "JSON path" in decode_response(response).message  # type: ignore[union-attr]
    assert responses.size_of(response) < 4 * MAX_ERROR_CHARACTERS


@pytest.mark.parametrize("is_own_cursor", [True, False])
def test_fetch_resets_idle_timeout_of_its_own_transaction_only(
    client: StreamHarness, is_own_cursor: bool
) -> None:
    page = client.request(client.run(f"{NUMBERS} SELECT i FROM n"))
    client.execute("BEGIN IMMEDIATE", transaction=1, begin=Begin.IMMEDIATE)
    client.stage.write(INSERT)
    for _ in range(2):
        client.stage.advance(DEFAULT_TIMEOUTS.idle_ms * 2 // 5)
        page = client.request(Fetch(client.next_id(), page.cursor, transaction=int(is_own_cursor)))
    client.stage.advance(DEFAULT_TIMEOUTS.idle_ms * 4 // 5)
    assert isinstance(client.execute("COMMIT", transaction=1), Done) is is_own_cursor


async def test_slow_validation_delays_only_its_own_user(client: StreamHarness) -> None:
    client.stream.forwarding_node = ForwardingNode(2)
    proceed = threading.Event()
    slow = asyncio.create_task(client.service.quotas[EVE.number].in_thread(proceed.wait))
    await asyncio.sleep(0)
    try:
        await client.stream.receive_async(
            [client.run("SELECT length(?)", bytes(LONG_BYTES), user=ANN.number)]
        )
    finally:
        proceed.set()
    await slow
    assert [decode_response(frame) for frame in client.send()] == [[[LONG_BYTES]]]
    assert charged(client) == 0


@pytest.mark.parametrize("work", [Work.SCRIPT, Work.MANY])
@pytest.mark.parametrize(
    ("session", "error_code"), [(0, ErrorCode.PERMISSION_DENIED), (1, ErrorCode.SESSION_UNKNOWN)]
)
@pytest.mark.parametrize("length", [1, LONG_BYTES])
async def test_write_of_read_only_user_is_not_parsed(
    stage: ReplicaHarness, work: Work, session: int, error_code: ErrorCode, length: int
) -> None:
    reader = logged_in(REA, stage)
    reader.service.admission.is_ready = True
    reader.service.admission.admit = admit = Mock()  # type: ignore[method-assign]
    await reader.stream.receive_async(
        [Run(1, work, encode([Statement(";" * length)]), session=session)]
    )
    (response,) = reader.received()
    assert decode_response(response).error_code == error_code  # type: ignore[union-attr]
    assert not admit.called


def test_read_only_user_cannot_append_to_the_log(stage: ReplicaHarness) -> None:
    stage.lose_leadership()
    stage.lead()
    reader = logged_in(REA, stage)
    last = stage.node.log.last
    for frame in (
        Commit(100, 5, session=1, sequence=1),
        reader.run(INSERT, max_term=last.term - 1),
        reader.run(INSERT, max_term=last.term - 1, session=1, sequence=1),
    ):
        assert not isinstance(decode_response(reader.request(frame)), Done)
        assert stage.node.log.last == last
