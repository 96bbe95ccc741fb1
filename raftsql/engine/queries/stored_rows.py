"""Moves the rest of a partly fetched result to a temporary file, to release its read view.

The query runs ahead of its client one page at a time, so the client can keep fetching meanwhile.
If the file may not grow further, the client gets the stored pages, and then the query continues.
The file has no name, so it disappears with the worker.
"""

from pathlib import Path
from typing import Final

import msgspec

from raftsql.engine.queries.reader import (
    LocalCursor,
    PageLimits,
    Reader,
    RowPage,
    ServerCursor,
    cursor_of,
)
from raftsql_common.spool import Spool
from raftsql_common.stored_types import Column, Failed


class _StoredPage(msgspec.Struct, array_like=True, tag=20):
    columns: list[Column]
    rows: bytes
    length: int


_decode: Final = msgspec.msgpack.Decoder(_StoredPage | Failed).decode


class StorableCursor(ServerCursor):
    """The remaining rows of a result: first the stored pages, and then those of the open query."""

    def __init__(self, reader: Reader, query: LocalCursor, directory: Path) -> None:
        self._reader = reader
        self._query = query
        self.needs_view = True
        """Whether the query has further rows."""
        self._spool = Spool(directory, max_memory_bytes=0)
        self._records = iter(self._spool)
        self._stored_pages = 0

    def store_page(self, limits: PageLimits) -> int:
        """Store the query's next page or its error, and return the size. Raises OSError."""
        record = msgspec.msgpack.encode(self._run_query(limits))
        self._spool.append(record)
        self._stored_pages += 1
        return len(record)

    def next_page(self, limits: PageLimits) -> RowPage | Failed:
        """Return the client's next page. Raises OSError."""
        page: _StoredPage | Failed
        if self._stored_pages:
            self._stored_pages -= 1
            page = _decode(next(self._records))
        else:
            page = self._run_query(limits)
        if isinstance(page, Failed):
            return page
        has_more = self._stored_pages or self.needs_view
        return RowPage(page.columns, page.rows, page.length, self if has_more else None)

    def _run_query(self, limits: PageLimits) -> _StoredPage | Failed:
        page = self._reader.next(self._query, limits)
        if cursor_of(page) is None:
            self._query.close()
            self.needs_view = False
        return (
            page if isinstance(page, Failed) else _StoredPage(page.columns, page.rows, page.length)
        )

    def close(self) -> None:
        self._query.close()
        self._spool.close()
