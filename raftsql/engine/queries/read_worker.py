"""A worker process, which runs the queries that are not plain, and its protocol.

A worker has one read-only connection for each of its read views, and runs one query at a time. The
node numbers the read views. A worker exchanges length-prefixed msgpack messages with its node over
a socket pair. `Query` and `Fetch` get a `Response`. The other requests have no response.

`QueryWorker` handles the requests without depending on a separate process, so the simulator can
use the class directly.
"""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final, assert_never

import apsw
import msgspec

from raftsql.engine.errors import DatabaseCorrupted
from raftsql.engine.queries.reader import (
    MAX_PAGE_BYTES,
    ConnectionCounters,
    Expired,
    FatalReadError,
    LocalCursor,
    Page,
    PageLimits,
    ReadBusy,
    ReadCancelled,
    Reader,
)
from raftsql.engine.queries.temporary_files import ReserveVFS, use_directory
from raftsql.engine.statements.like import LIKE_IS_STORED, is_stored_like_error
from raftsql.raft.messages import ORIGIN, Position
from raftsql.sql.access import Permissions
from raftsql.sql.admission import MAX_LENGTH
from raftsql.sql.commands import Column, ErrorCode, Failed, Parameters
from raftsql_common import platform


class _Message(msgspec.Struct, array_like=True):
    pass


class Query(_Message, tag=10):
    """A request to run a query. The response contains the first page of the result."""

    view: int
    sql: str
    parameters: Parameters
    counters: ConnectionCounters
    permissions: Permissions | None
    max_rows: int
    in_transaction: bool
    """Whether to keep the read view for further queries, until `CloseView`."""
    case_sensitive_like: bool = False


class Fetch(_Message, tag=11):
    """A request for the next page of a result."""

    view: int
    cursor: int
    max_rows: int


class CloseCursor(_Message, tag=12):
    view: int
    cursor: int


class CloseView(_Message, tag=13):
    """A request to release a read view and its cursors, unless that has already happened."""

    view: int


class Interrupt(_Message, tag=14):
    """A request to stop the running query.

    This is the only request that the node may send while waiting for a response.
    """


Request = Query | Fetch | CloseCursor | CloseView | Interrupt


class Rows(_Message, tag=20):
    """A page of a result."""

    columns: list[Column]
    rows: bytes
    length: int
    cursor: int | None
    """The cursor for the next page, if there is one."""


class Unavailable(_Message, tag=21):
    """The query was interrupted or could not start. The node may retry the query."""

    message: str


class Corrupted(_Message, tag=22):
    """A page of the database file has failed its checksum, so the node must be repaired."""

    path: str

    def error(self) -> DatabaseCorrupted:
        return DatabaseCorrupted(Path(self.path), apsw.exception_for(apsw.SQLITE_IOERR_DATA))


class Response(_Message):
    outcome: Rows | Failed | Unavailable | Corrupted
    position: Position
    """The log position of a transaction's read view."""
    is_open: bool
    """Whether the read view stays open, for its transaction or for a cursor."""
    is_usable: bool
    """False if the worker has lost its read view or run out of memory."""
    memory_bytes: int
    """The number of bytes of memory that SQLite holds in the worker until the next request."""


HEADER: Final = struct.Struct(">I")
"""The header of a message, which contains the message's length in bytes."""

decode_request: Final = msgspec.msgpack.Decoder(Request).decode

decode_response: Final = msgspec.msgpack.Decoder(Response).decode


def pack(message: Request | Response) -> bytearray:
    """Return a message with its header."""
    packed = bytearray(HEADER.size)
    _encoder.encode_into(message, packed, HEADER.size)
    HEADER.pack_into(packed, 0, len(packed) - HEADER.size)
    return packed


_encoder: Final = msgspec.msgpack.Encoder()

_ROW_TOO_LARGE: Final = Failed(
    ErrorCode.SQL, apsw.SQLITE_TOOBIG, f"row too large: the maximum is {MAX_LENGTH >> 20} MiB"
)


class _View:
    """A read view: a connection, and the cursors that are open on it."""

    def __init__(self, reader: Reader, *, case_sensitive_like: bool) -> None:
        self.reader = reader
        self.case_sensitive_like = case_sensitive_like
        self.position: Position | None = None
        """The position of the read view, while a transaction keeps it."""
        self.cursors: dict[int, LocalCursor] = {}


class QueryWorker:
    """A worker's read views."""

    def __init__(self, path: Path, interrupted: Expired, *, vfs: str = "") -> None:
        """Create a worker. `interrupted` returns whether the node wants the query stopped."""
        self._path = path
        self._interrupted = interrupted
        self._vfs = vfs
        self.views: dict[int, _View] = {}
        self._spare: dict[bool, _View] = {}
        """Unused connections, keyed by their case_sensitive_like setting (see
        `raftsql.engine.statements.like`). Opening a connection takes as long as many queries."""
        self._latest: _View | None = None
        """The only open read view that may have cached pages."""
        self._numbers = count(1)

    def handle(self, request: Request) -> Response | None:
        match request:
            case Query() | Fetch():
                return self._respond(request)
            case CloseCursor(number, cursor) if number in self.views:
                if (closed := self.views[number].cursors.pop(cursor, None)) is not None:
                    closed.close()
                self._release_if_unused(number)
            case CloseView(number) if number in self.views:
                view = self.views[number]
                while view.cursors:
                    view.cursors.popitem()[1].close()
                view.position = None
                self._release_if_unused(number)
            case CloseCursor() | CloseView():
                pass
            case Interrupt():
                pass  # The query, if it was still running, stopped when this message arrived.
            case _:
                assert_never(request)
        return None

    def close(self) -> None:
        for view in (*self.views.values(), *self._spare.values()):
            view.reader.close()

    def _respond(self, request: Query | Fetch) -> Response:
        outcome: Rows | Failed | Unavailable | Corrupted
        try:
            outcome = self._execute(self._view_for(request), request)
        except (ReadCancelled, ReadBusy) as error:
            is_stored_like = is_stored_like_error(error.__cause__)
            outcome = LIKE_IS_STORED if is_stored_like else Unavailable(str(error))
        except FatalReadError:
            outcome = Corrupted(str(self._path))
        except MemoryError:
            outcome = Failed(ErrorCode.SQL, apsw.SQLITE_NOMEM, "out of memory")
        self._release_if_unused(request.view)
        view, is_usable = self.views.get(request.view), not is_out_of_memory(outcome)
        if view is None or view.position is None:
            return Response(outcome, ORIGIN, view is not None, is_usable, apsw.memory_used())
        # SQLite rolls a transaction back after some errors. Its next query would see newer rows.
        is_usable &= view.reader.connection.in_transaction
        return Response(outcome, view.position, True, is_usable, apsw.memory_used())

    def _view_for(self, request: Query | Fetch) -> _View:
        """Return the read view in which to run `request`."""
        view = self.views.get(request.view)
        if view is None:
            assert isinstance(request, Query), "the first request is a query"
            mode = request.case_sensitive_like
            if mode not in self._spare:
                reader = Reader(self._path, vfs=self._vfs, case_sensitive_like=mode, in_worker=True)
                self._spare[mode] = _View(reader, case_sensitive_like=mode)
            view = self.views[request.view] = self._spare.pop(mode)
        if self._latest is not None and self._latest is not view:
            self._latest.reader.connection.release_memory()
        self._latest = view
        return view

    def _execute(self, view: _View, request: Query | Fetch) -> Rows | Failed:
        reader = view.reader
        limits = PageLimits(request.max_rows, MAX_PAGE_BYTES, self._interrupted)
        if isinstance(request, Query):
            if request.in_transaction and view.position is None:
                reader.open_view()
                view.position = reader.position()
            sql, parameters, counters = request.sql, request.parameters, request.counters
            page = reader.first(sql, parameters, counters, limits, request.permissions)
            return _outcome(view, page, next(self._numbers))
        cursor = view.cursors.pop(request.cursor)
        try:
            return _outcome(view, reader.next(cursor, limits), request.cursor)
        finally:
            if request.cursor not in view.cursors:
                cursor.close()

    def _release_if_unused(self, number: int) -> None:
        view = self.views.get(number)
        if view is None or view.position is not None or view.cursors:
            return
        del self.views[number]
        if view is self._latest:
            self._latest = None
        view.reader.end_transaction()
        if self._spare.setdefault(view.case_sensitive_like, view) is not view:
            view.reader.close()


def _outcome(view: _View, page: Page | Failed, number: int) -> Rows | Failed:
    """Convert `page` to a response. If more rows remain, store the cursor under `number`."""
    if isinstance(page, Failed):
        return page
    if len(page.rows) > MAX_LENGTH:
        if page.more is not None:
            page.more.close()
        return _ROW_TOO_LARGE
    if not isinstance(page.more, LocalCursor):
        return Rows(page.columns, page.rows, page.length, None)
    view.cursors[number] = page.more
    return Rows(page.columns, page.rows, page.length, number)


def is_out_of_memory(outcome: object) -> bool:
    return isinstance(outcome, Failed) and outcome.code == apsw.SQLITE_NOMEM


def serve(node: socket.socket, path: Path, max_memory_bytes: int, reserve_bytes: int) -> None:
    """Handle the node's requests until the node closes the socket."""
    _limit_memory(max_memory_bytes)
    incoming = platform.poll()
    incoming.register(node.fileno(), platform.POLLIN)
    use_directory(path.parent)
    vfs = ReserveVFS(path.parent, reserve_bytes)
    worker = QueryWorker(path, lambda: bool(incoming.poll(0)), vfs=vfs.name)
    with suppress(EOFError, ConnectionError):
        while True:
            (length,) = HEADER.unpack(receive(node, HEADER.size))
            if response := worker.handle(decode_request(receive(node, length))):
                node.sendall(pack(response))
                del response  # An idle worker should not keep a large page.


def receive(source: socket.socket, size: int) -> bytearray:
    """Read exactly `size` bytes. Reading ahead would hide an `Interrupt` from `poll`."""
    data = bytearray(size)
    unfilled = memoryview(data)
    while unfilled:
        received = source.recv_into(unfilled)
        if not received:
            raise EOFError
        unfilled = unfilled[received:]
    return data


def _limit_memory(max_bytes: int) -> None:
    # SQLite's heap limit works on every system. Leave half of the memory for encoding the result.
    apsw.hard_heap_limit(max_bytes // 2)
    platform.limit_memory(max_bytes)
