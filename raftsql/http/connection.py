"""The short way of a request with one statement.

Most requests of a program have the head of an earlier one. Such a head is not parsed again, and its
caller is known. The statement goes to the node at once, and its answer leaves when the node gives
it: no task runs for the request. Where that does not work out, the request goes the usual way, and
takes up the statement if it was sent.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from hashlib import blake2b
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import Raw
from msgspec.json import encode

from raftsql.http.exchange import CHUNK_CELLS, Begun
from raftsql.http.loopback import NODE
from raftsql.http.messages import PIECE_BYTES
from raftsql.net.auth import Caller
from raftsql.server.web import PromptHeads
from raftsql_driver.conninfo import LEVELS
from raftsql_driver.conversion import pack, parameters
from raftsql_driver.generators import next_try
from raftsql_driver.session import Session
from raftsql_driver.statements import traits_of
from raftsql_proto.frames import (
    Cancel,
    Done,
    Page,
    Result,
    Run,
    Work,
    decode_answer,
    decode_rows,
)

if TYPE_CHECKING:
    from raftsql.http.api import Api

log = logging.getLogger("raftsql.http")

ANSWER: Final = (
    b"HTTP/1.1 200 OK\r\n%bcontent-length: %d\r\ncontent-type: application/json\r\n\r\n%b\n"
)


class Head(NamedTuple):
    """The head of requests that came before."""

    single: Any
    """The module that knows the requests and answers of the endpoint."""
    decode: Callable[[bytes], Any]
    length: int
    """Of the body."""
    caller: Caller | None
    until: float
    """When the caller's password is checked again."""


class HttpConnection(PromptHeads):
    """A connection to a node that serves SQL. It takes the answer to its statement itself."""

    _begun: Begun | None = None
    _ahead = b""
    """Received while the request before it has no answer."""
    _used_at = 0.0
    _is_last = False
    """The node stops: the connection is closed after the answer."""

    def __init__(self, api: Api, **given: Any) -> None:
        super().__init__(**given)
        self._api = api

    def data_received(self, data: bytes) -> None:
        """Handle a request on the short way, or a part of it on the usual one."""
        if self._begun is not None:
            self._ahead += data
            self.flow.pause_reading()
            return
        cycle, is_busy = self.cycle, self._late or self._stuck
        # A refusal does not wait for the body, which is then still to come.
        is_between = cycle is not None and cycle.response_complete and not cycle.more_body
        if not is_between or is_busy or len(data) > PIECE_BYTES:
            super().data_received(data)
            return
        head, _, body = data.partition(b"\r\n\r\n")
        digest = blake2b(head, key=self._api.key).digest()
        known = self._api.heads.get(digest)
        if known is not None and known.length == len(body) and self._begin(data, known, body):
            return
        super().data_received(data)
        new = self.cycle
        if new is not cycle and new.keep_alive and not new.more_body:
            new.scope["state"]["head"] = digest, len(body)

    def _begin(self, data: bytes, head: Head, body: bytes) -> bool:
        """Send the statement of a request to the node, if it has one that can be sent as it is."""
        now = self._used_at = monotonic()
        cluster = self._api.clusters[head.caller]
        stream, state = cluster.streams.get(NODE), cluster.state
        try:
            content = head.decode(body)
            statement = head.single.statement(content)
            if stream is None or statement is None or now > head.until:
                return False
            sql, given, level = statement
            text, number = traits_of(sql), LEVELS[level or "linearizable"]
            frame = Run(0, Work.EXECUTE, pack(sql, parameters(sql, given)), consistency=number)
        except Exception:
            return False  # The usual way says what is wrong.
        session = None if text.reads else state.session
        if not text.is_plain or (session is not None and not session.is_ready(now)):
            return False
        if session is not None:
            frame.session, frame.sequence = session.number, session.next_sequence()
            frame.acknowledged = session.acknowledged
        ask = next_try(state, frame, now + cluster.address.timeout)
        ask.serial = stream.serial
        self._begun = Begun(data, head, content, (text, ask, session), stream)
        stream.submit(frame, self)
        return True

    # For the stream to the node this is a future.

    def done(self) -> bool:
        return self._begun is None

    def set_result(self, outcome: Any) -> None:
        """Answer the request, or let it go the usual way."""
        begun, self._begun = self._begun, None
        assert begun is not None, "an answer is waited for"
        try:
            if not self._answer(begun, outcome):
                most, self.limit_concurrency = self.limit_concurrency, None  # It was accepted.
                super().data_received(begun.data)
                self.limit_concurrency = most
                self.cycle.scope["state"]["begun"] = begun
            if self._is_last:
                super().shutdown()
            if self._ahead:
                ahead, self._ahead = self._ahead, b""
                self.flow.resume_reading()
                self.data_received(ahead)
        except Exception:  # The other answers of the node must not suffer.
            log.exception("a request failed")
            self.transport.abort()

    def _answer(self, begun: Begun, outcome: Any) -> bool:
        """Send a small result; return whether there is one."""
        begun.outcome = outcome
        text, _, session = begun.plain
        changes, rowid = -1, None
        if type(outcome) is Page:
            if outcome.cursor or len(memoryview(outcome.rows)) > PIECE_BYTES:
                return False
            columns, rows = outcome.columns, decode_rows(outcome.rows)
        elif type(outcome) is Result and len(memoryview(outcome.answer)) <= PIECE_BYTES:
            done = decode_answer(outcome.answer)
            if type(done) is not Done:
                return False
            columns, rows = done.columns, done.rows or []
            if text.counts:
                changes = done.changes
            if text.inserts and changes > 0:
                rowid = done.last_insert_rowid
        else:
            return False
        if len(rows) * len(columns or ()) > CHUNK_CELLS:
            return False
        if isinstance(session, Session):
            session.heard_at = self._used_at
            begun.close()
        single = begun.head.single
        content = single.answer(begun.body, columns, Raw(single.rows_json(rows)), changes, rowid)
        encoded, usual = encode(content), b""
        for name, value in self.server_state.default_headers:
            usual += b"%b: %b\r\n" % (name, value)
        self.transport.write(ANSWER % (usual, len(encoded) + 1, encoded))
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the statement."""
        begun, self._begun = self._begun, None
        if begun is not None:
            begun.stream.submit(Cancel(begun.plain[1].frame.id), None)
            begun.close()
        super().connection_lost(exc)

    def timeout_keep_alive_handler(self) -> None:
        """Close the connection, unless it was used on the short way meanwhile."""
        left = self._used_at + self.timeout_keep_alive - monotonic()
        if self._begun is None and left <= 0:
            super().timeout_keep_alive_handler()
        else:
            self.timeout_keep_alive_task = self.loop.call_later(
                max(left, 1.0), self.timeout_keep_alive_handler
            )

    def shutdown(self) -> None:
        """Close the connection after the running request."""
        if self._begun is None:
            super().shutdown()
        else:
            self._is_last = True
