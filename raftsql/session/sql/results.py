"""The result of a statement, which is fetched and encoded one chunk at a time.

Each API supplies a function that encodes a chunk of rows. Chunks are small, so a large result
neither blocks the event loop nor has to fit in memory.
"""

from collections.abc import Callable
from contextlib import suppress
from time import perf_counter
from typing import Any, NamedTuple, Self

from raftsql.limits.quota import Quota
from raftsql.session.sql.errors import Category, SqlSessionError
from raftsql.session.sql.limits import CHUNK_CELLS, MAX_RESULT_BYTES, PAGE_BYTES, MemoryCharge
from raftsql_common.stored_types import Column
from raftsql_driver import embedded
from raftsql_driver.connection.aio import AsyncCursor
from raftsql_driver.errors import Error
from raftsql_driver.sql.statements import StatementTraits

Rows = list[tuple[Any, ...]]


class Summary(NamedTuple):
    """Everything in a result except its rows."""

    columns: list[Column] | None
    """The result's columns, or None if the statement has no result set."""
    changes: int | None
    """The number of changed rows, or None unless the statement is an INSERT, UPDATE or DELETE."""
    rowid: int | None
    """The rowid of the last inserted row, or None if the statement inserted no row."""


class SqlResult(NamedTuple):
    """A complete result."""

    summary: Summary
    chunks: list[bytes]
    """The encoded rows."""


class RowStream:
    """A result whose rows are fetched on demand. Close it to release the remaining rows."""

    def __init__(self, cursor: AsyncCursor, traits: StatementTraits, quota: Quota) -> None:
        changes = cursor.rowcount
        self.summary = Summary(
            embedded.result_columns(cursor),
            changes if changes >= 0 else None,
            cursor.lastrowid if traits.inserts and changes > 0 else None,
        )
        self._cursor = cursor
        self._is_read = traits.reads
        self._quota = quota
        self._memory = MemoryCharge(quota)
        self._encoding_seconds = 0.0
        """The time that the previous chunk took to convert."""

    async def fetch[T](self, convert: Callable[[Rows], T]) -> T | None:
        """Return the next chunk of rows as `convert` converts it, or None at the end.

        The rows of a chunk come from one page of the result, which limits their total size.
        """
        first = await self._cursor.fetchone()
        if first is None:
            return None
        if self._encoding_seconds:
            await self._quota.pause(perf_counter() - self._encoding_seconds)
        began = perf_counter()
        others = embedded.take_buffered_rows(self._cursor, max(0, CHUNK_CELLS // len(first) - 1))
        chunk = convert([first, *others])
        self._encoding_seconds = perf_counter() - began
        return chunk

    async def next(self, encode: Callable[[Rows], bytes]) -> bytes:
        """Return the next encoded chunk, or b"" at the end, and `hold` it while it is sent."""
        chunk = await self.fetch(encode) or b""
        self.hold(len(chunk))
        return chunk

    def hold(self, size: int) -> None:
        """Charge the current page and a chunk of `size` bytes, instead of the previous ones."""
        self._memory.release()
        self._charge(self._memory, size + PAGE_BYTES * embedded.has_more_pages(self._cursor))

    async def collect(
        self,
        encode: Callable[[Rows], bytes],
        memory: MemoryCharge,
        max_bytes: int = MAX_RESULT_BYTES,
    ) -> SqlResult:
        """Encode all remaining rows, charge them to `memory`, and close the stream."""
        chunks: list[bytes] = []
        size = 0
        async with self:
            while (chunk := await self.fetch(encode)) is not None:
                size += len(chunk)
                if self._is_read and size > max_bytes:
                    raise SqlSessionError(
                        f"result too large (maximum {max_bytes} bytes); add a LIMIT, or stream "
                        "the rows with /v3/cursor over HTTP or with Query over gRPC",
                        Category.RESULT_TOO_LARGE,
                    )
                self._charge(memory, len(chunk))
                chunks.append(chunk)
        return SqlResult(self.summary, chunks)

    def _charge(self, memory: MemoryCharge, size: int) -> None:
        if self._is_read and size:
            memory.add(size)
        else:  # A write has already been applied, so its rows must not cause an error.
            memory.force(size)

    async def close(self) -> None:
        self._memory.release()
        with suppress(Error):
            await self._cursor.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
