"""The fast path of a request with one statement.

Most requests of a program have the head of an earlier one. Such a head is not parsed again, and its
caller is known. The statement goes to the node at once, and the answer is written when the node
gives it: no task runs for the request. Any other request takes the normal path through uvicorn. So
does one without a small result at the first try, and it continues the statement that was sent.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable
from hashlib import blake2b
from time import monotonic
from typing import Any, Final, NamedTuple

from msgspec import Raw
from msgspec.json import Decoder, encode

from raftsql.http.exchange import CHUNK_CELLS, Exchange, SentStatement
from raftsql.http.loopback import NODE, LoopbackClusters
from raftsql.http.messages import PIECE_BYTES
from raftsql.net.auth import TOKEN_SECONDS, Caller
from raftsql.server.web import BoundedHttpProtocol
from raftsql_driver.conninfo import LEVELS
from raftsql_driver.conversion import pack, parameters
from raftsql_driver.generators import next_try
from raftsql_driver.session import Session
from raftsql_driver.statements import traits_of
from raftsql_proto.frames import Cancel, Done, Page, Result, Run, Work, decode_answer, decode_rows

log = logging.getLogger("raftsql.http")

HEADS_MAX: Final = 10_000
SLOW_HEADERS: Final = (b"expect", b"idempotency-key", b"transfer-encoding")
"""A request with one of these always takes the normal path."""
ANSWER: Final = (
    b"HTTP/1.1 200 OK\r\n%bcontent-length: %d\r\ncontent-type: application/json\r\n\r\n%b\n"
)


class Head(NamedTuple):
    """The head of earlier requests."""

    codec: Any
    """The endpoint's module, with `single_statement`, `rows_json` and `single_answer`."""
    decode: Callable[[bytes], Any]
    body_bytes: int
    caller: Caller | None
    until: float
    """The time at which the caller's password is checked again."""


class KnownHeads(dict[bytes, Head]):
    """Heads that may take the fast path. They hold passwords, so only keyed hashes are kept."""

    def __init__(self) -> None:
        self.key = secrets.token_bytes(32)

    def remember(self, exchange: Exchange, codec: Any, body: Any) -> None:
        """Let later requests with the head of this authenticated one take the fast path."""
        digest, length = exchange.scope["state"]["head"]
        caller, headers = exchange.caller, exchange.headers
        if (
            headers.get(b"content-length") == b"%d" % length
            and headers.keys().isdisjoint(SLOW_HEADERS)
            and (caller is None or not caller.login_ms)  # A token may end sooner.
        ):
            while len(self) >= HEADS_MAX:
                del self[next(iter(self))]
            until = monotonic() + TOKEN_SECONDS
            self[digest] = Head(codec, Decoder(body).decode, length, caller, until)


class HttpConnection(BoundedHttpProtocol):
    """A connection to a node that serves SQL. It takes the answer to its statement itself."""

    _sent: SentStatement | None = None
    _pipelined = b""
    """Received while the request before it has no answer."""
    _used_at = 0.0
    _is_last = False
    """The node stops: the connection is closed after the answer."""

    def __init__(self, heads: KnownHeads, clusters: LoopbackClusters, **given: Any) -> None:
        super().__init__(**given)
        self._heads = heads
        self._clusters = clusters

    def data_received(self, data: bytes) -> None:
        """Handle a request on the fast path, or a part of it on the normal one."""
        if self._sent is not None:
            self._pipelined += data
            self.flow.pause_reading()
            return
        cycle, is_busy = self.cycle, self._head_timer or self._unread_timer
        # A refusal does not wait for the body, which is then still to come.
        is_between = cycle is not None and cycle.response_complete and not cycle.more_body
        if not is_between or is_busy or len(data) > PIECE_BYTES:
            super().data_received(data)
            return
        head, _, body = data.partition(b"\r\n\r\n")
        digest = blake2b(head, key=self._heads.key).digest()
        known = self._heads.get(digest)
        if known is not None and known.body_bytes == len(body) and self._send(data, known, body):
            return
        super().data_received(data)
        new = self.cycle
        if new is not cycle and new.keep_alive and not new.more_body:
            new.scope["state"]["head"] = digest, len(body)

    def _send(self, data: bytes, head: Head, body: bytes) -> bool:
        """Send the statement of a request to the node, if it has one that can be sent as it is."""
        now = self._used_at = monotonic()
        cluster = self._clusters[head.caller]
        stream, state = cluster.streams.get(NODE), cluster.state
        try:
            content = head.decode(body)
            statement = head.codec.single_statement(content)
            if stream is None or statement is None or now > head.until:
                return False
            sql, given, consistency = statement
            traits, number = traits_of(sql), LEVELS[consistency or "linearizable"]
            frame = Run(0, Work.EXECUTE, pack(sql, parameters(sql, given)), consistency=number)
        except Exception:
            return False  # The normal path reports the error.
        session = None if traits.reads else state.session
        if not traits.is_plain or (session is not None and not session.is_ready(now)):
            return False
        if session is not None:
            frame.session, frame.sequence = session.number, session.next_sequence()
            frame.acknowledged = session.acknowledged
        ask = next_try(state, frame, now + cluster.address.timeout)
        ask.serial = stream.serial
        self._sent = SentStatement(
            data, head.caller, head.codec, content, (traits, ask, session), stream
        )
        stream.submit(frame, self)
        return True

    # The stream to the node calls these two as it calls those of a future.

    def done(self) -> bool:
        return self._sent is None

    def set_result(self, outcome: Any) -> None:
        """Answer the request, or pass it to the normal path."""
        sent, self._sent = self._sent, None
        assert sent is not None, "an answer is waited for"
        try:
            if not self._answer(sent, outcome):
                most, self.limit_concurrency = self.limit_concurrency, None  # It was accepted.
                super().data_received(sent.request)
                self.limit_concurrency = most
                self.cycle.scope["state"]["sent"] = sent
            if self._is_last:
                super().shutdown()
            if self._pipelined:
                pipelined, self._pipelined = self._pipelined, b""
                self.flow.resume_reading()
                self.data_received(pipelined)
        except Exception:  # The other answers of the node must not suffer.
            log.exception("a request failed")
            self.transport.abort()

    def _answer(self, sent: SentStatement, outcome: Any) -> bool:
        """Send a small result; return whether there is one."""
        sent.outcome = outcome
        traits, _, session = sent.first_try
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
            if traits.counts:
                changes = done.changes
            if traits.inserts and changes > 0:
                rowid = done.last_insert_rowid
        else:
            return False
        if len(rows) * len(columns or ()) > CHUNK_CELLS:
            return False
        if isinstance(session, Session):
            session.heard_at = self._used_at
            sent.close()
        codec = sent.codec
        content = codec.single_answer(
            sent.body, columns, Raw(codec.rows_json(rows)), changes, rowid
        )
        encoded, headers = encode(content), b""
        for name, value in self.server_state.default_headers:
            headers += b"%b: %b\r\n" % (name, value)
        self.transport.write(ANSWER % (headers, len(encoded) + 1, encoded))
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the statement."""
        sent, self._sent = self._sent, None
        if sent is not None:
            sent.stream.submit(Cancel(sent.first_try[1].frame.id), None)
            sent.close()
        super().connection_lost(exc)

    def timeout_keep_alive_handler(self) -> None:
        """Close the connection, unless it was used on the fast path meanwhile."""
        left = self._used_at + self.timeout_keep_alive - monotonic()
        if self._sent is None and left <= 0:
            super().timeout_keep_alive_handler()
        else:
            self.timeout_keep_alive_task = self.loop.call_later(
                max(left, 1.0), self.timeout_keep_alive_handler
            )

    def shutdown(self) -> None:
        """Close the connection after the running request."""
        if self._sent is None:
            super().shutdown()
        else:
            self._is_last = True
