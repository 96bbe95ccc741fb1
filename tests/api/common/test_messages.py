"""Streamed responses, throttling, and the conversion of exceptions to HTTP errors."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

import grpc
import pytest
from starlette.requests import ClientDisconnect

from raftsql.api.common import messages
from raftsql.api.common.errors import TRANSLATIONS, as_http_error
from raftsql.api.common.messages import StreamedResponse, while_connected
from raftsql.auth.authenticator import CallRejected
from raftsql.session.sql.errors import Category
from raftsql_driver import errors
from tests.support.waiting import until


class FakeConnection:
    """A fake ASGI connection that records the messages of a response."""

    def __init__(self) -> None:
        self.sent: list[Any] = []
        self.disconnected = asyncio.Event()

    async def receive(self) -> Any:
        await self.disconnected.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: Any) -> None:
        self.sent.append(message)


class Content:
    """The content of a streamed response, which records whether it was cleaned up."""

    def __init__(self, *, endless: bool = False) -> None:
        self.started = self.closed = False
        self.done_calls = 0
        self._endless = endless

    async def chunks(self) -> AsyncGenerator[bytes]:
        self.started = True
        try:
            yield b"one"
            yield b"two"
            if self._endless:
                await asyncio.Event().wait()
        finally:
            self.closed = True

    async def done(self) -> None:
        self.done_calls += 1


def streamed_response(content: Content, until: asyncio.Event | None = None) -> StreamedResponse:
    until = until or asyncio.Event()
    return StreamedResponse(content.chunks(), "text/plain", until=until, done=content.done)


async def test_streams_all_chunks_and_cleans_up() -> None:
    connection, content = FakeConnection(), Content()
    await streamed_response(content)({}, connection.receive, connection.send)
    start, *bodies = connection.sent
    assert (start["status"], b"".join(m["body"] for m in bodies)) == (200, b"onetwo")
    assert [m["more_body"] for m in bodies] == [True, True, False]
    assert not any(name == b"content-length" for name, _ in start["headers"])
    assert (b"x-accel-buffering", b"no") in start["headers"]
    assert (content.closed, content.done_calls) == (True, 1)


async def test_disconnect_aborts_response() -> None:
    connection, content = FakeConnection(), Content(endless=True)
    task = asyncio.create_task(streamed_response(content)({}, connection.receive, connection.send))
    await until(lambda: len(connection.sent) >= 3)
    connection.disconnected.set()
    await asyncio.wait_for(task, 10)
    assert (content.closed, content.done_calls) == (True, 1)
    assert connection.sent[-1]["more_body"], "an aborted response must not look complete"


async def test_cleans_up_if_client_disconnects_before_response() -> None:
    connection, content = FakeConnection(), Content()
    connection.disconnected.set()
    await streamed_response(content)({}, connection.receive, connection.send)
    assert content.done_calls == 1


async def test_until_event_stops_response(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "GRACE_SECONDS", 0.01)
    connection, content, until = FakeConnection(), Content(endless=True), asyncio.Event()
    until.set()
    await asyncio.wait_for(
        streamed_response(content, until)({}, connection.receive, connection.send), 10
    )
    assert (content.closed, content.done_calls) == (True, 1)


async def test_propagates_error_from_generator() -> None:
    async def broken() -> AsyncGenerator[bytes]:
        yield b"one"
        raise RuntimeError("broken")

    connection = FakeConnection()
    with pytest.raises(RuntimeError, match="broken"):
        await StreamedResponse(broken(), "text/plain", until=asyncio.Event())(
            {}, connection.receive, connection.send
        )


async def test_while_connected_cancels_work_on_disconnect() -> None:
    connection, ended = FakeConnection(), asyncio.Event()

    async def endless() -> None:
        try:
            connection.disconnected.set()
            await asyncio.Event().wait()
        finally:
            ended.set()

    assert await while_connected(connection.receive, asyncio.sleep(0, "done")) == "done"
    with pytest.raises(ClientDisconnect):
        await while_connected(connection.receive, endless())
    assert ended.is_set()


def all_errors(kind: type[errors.Error]) -> list[type[errors.Error]]:
    return [
        kind,
        *(deeper for subclass in kind.__subclasses__() for deeper in all_errors(subclass)),
    ]


@pytest.mark.parametrize("kind", all_errors(errors.Error))
def test_converts_every_driver_error(kind: type[errors.Error]) -> None:
    cause = UnicodeEncodeError("utf-8", "\ud800", 0, 1, "surrogates not allowed")
    more = (cause,) if issubclass(kind, errors.InvalidUnicode) else ()
    error = as_http_error(kind("what happened", *more))
    assert str(error) == "what happened"
    assert error.status >= 400
    assert error.as_json()["kind"] == error.kind


def test_translates_every_category() -> None:
    assert TRANSLATIONS.keys() == set(Category)


def test_maps_grpc_status_to_http_status() -> None:
    statuses = {code: as_http_error(CallRejected("why", code)).status for code in grpc.StatusCode}
    assert statuses[grpc.StatusCode.PERMISSION_DENIED] == 403
    assert statuses[grpc.StatusCode.UNAUTHENTICATED] == 401
    assert statuses[grpc.StatusCode.INTERNAL] == 500
