"""Runs reads through the real `WorkerPool`, with in-process workers that respond immediately.

`Readers` adds a synchronous interface. Like a node, `Readers` first tries to run an autocommit read
inline, before using a worker.
"""

from collections.abc import Callable
from functools import partial
from math import inf
from pathlib import Path

from msgspec.structs import replace

from raftsql.engine.queries.read_worker import QueryWorker, Request
from raftsql.engine.queries.reader import (
    NO_COUNTERS,
    ConnectionCounters,
    ReadBusy,
    RowPage,
    ServerCursor,
)
from raftsql.replica.reads import readers
from raftsql.replica.reads.worker_pool import ReadView, WorkerPool
from raftsql.replica.requests import Read
from raftsql.sql.access import Access
from raftsql_common.stored_types import ErrorCode, Failed, Parameters


class InProcessWorker:
    def __init__(self, pool: WorkerPool, path: Path, vfs: str = "") -> None:
        self.pool = pool
        self.query_worker = QueryWorker(path, lambda: False, vfs=vfs)

    def send(self, request: Request) -> None:
        if response := self.query_worker.handle(request):
            # SQLite measures the whole process, so earlier tests would affect the pool.
            response.memory_bytes = response.cache_bytes = 1 << 20
            self.pool.responded(self, response)

    def kill(self) -> None:
        self.query_worker.close()


class Rejected(Exception):
    def __init__(self, error_code: ErrorCode, message: str) -> None:
        super().__init__(f"{error_code.name}: {message}")
        self.error_code = error_code


class Outcome:
    """A responder that stores a read's result, and raises an error if the read responds twice."""

    def __init__(self) -> None:
        self.value: RowPage | Failed | Rejected | None = None

    def set(self, value: RowPage | Failed | Rejected) -> None:
        assert self.value is None, "a read gets one response"
        self.value = value

    def rejected(self, error_code: ErrorCode, message: str) -> None:
        self.set(Rejected(error_code, message))

    def result(self, payload: bytes, index: int) -> None:
        raise AssertionError("the pool responds through `respond`")

    def page(self, page: RowPage, index: int, age_ms: int) -> None:
        raise AssertionError("the pool responds through `respond`")

    def get(self) -> RowPage | Failed:
        assert self.value is not None, "the read is not finished"
        if isinstance(self.value, Rejected):
            raise self.value
        return self.value


def respond(read: Read, result: RowPage | Failed) -> None:
    assert isinstance(read.reply, Outcome)
    read.reply.set(result)


def fail(error: BaseException) -> None:
    raise error


def with_schema[T](read: Callable[..., T], *arguments: object) -> T:
    """Call a method of the replica's `Readers`, and load the schema first if that is necessary."""
    try:
        return read(*arguments)
    except readers.SchemaNotLoaded as stale:
        stale.load()
    return read(*arguments)


class Readers:
    """Synchronous reads of one database file. A rejected read raises `Rejected`."""

    def __init__(self, path: Path, *, vfs: str = "", access: Callable[[], Access] = Access) -> None:
        self.inline = readers.Readers(path, lambda: 0.0, vfs=vfs, access=access)
        self.pool: WorkerPool = WorkerPool(
            partial(self._start_worker, path, vfs),
            access=access,
            now_ms=lambda: 0,
            respond=respond,
            fail=fail,
        )

    def _start_worker(self, path: Path, vfs: str) -> InProcessWorker:
        if self.inline.fork_server.is_closed:
            raise ReadBusy("the database is closed")
        return InProcessWorker(self.pool, path, vfs)

    @property
    def holds(self) -> int:
        return self.pool.holds

    def read(
        self,
        sql: str,
        parameters: Parameters = None,
        *,
        counters: ConnectionCounters = NO_COUNTERS,
        page_rows: int = 0,
        view: ReadView | None = None,
    ) -> RowPage | Failed:
        return self.run(
            Read(
                sql,
                parameters,
                Outcome(),
                counters=counters,
                page_rows=page_rows,
                view=view,
            )
        )

    def run(self, read: Read) -> RowPage | Failed:
        """Run a read and return its first page directly, instead of sending it to the read's
        `Reply`."""
        if not (read.view or read.keep_view):
            try:
                (result,) = with_schema(self.inline.read_inline, [read], inf)
            except ReadBusy as error:
                raise Rejected(ErrorCode.OVERLOADED, str(error)) from error
            if result is not None:
                return result
        outcome = Outcome()
        self.pool.submit(replace(read, reply=outcome))
        return outcome.get()

    def next_page(self, cursor: ServerCursor, page_rows: int = 0) -> RowPage | Failed:
        outcome = Outcome()
        self.pool.fetch(cursor, Read("", None, outcome, page_rows=page_rows))
        return outcome.get()

    def open_read_view(self) -> ReadView:
        """Open and return a read view without running a query."""
        read = Read("", None, Outcome(), keep_view=lambda view: view)
        self.pool.submit(read)
        assert read.view is not None
        return read.view

    def close(self) -> None:
        self.pool.stop()
        self.inline.close()
