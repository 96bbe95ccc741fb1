"""Stores the large result of a query on the writer connection, so that it can be sent in pages.

A query can't stay open on the writer connection between two requests. The client may write while it
reads the result, and the leader may roll the transaction back and replay it at any time. The query
therefore runs to its end at once, and its pages go to a `Spool`. The client gets the rows as they
were when the query ran, whatever happens to the transaction afterward.
"""

from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary

import apsw

from raftsql.engine.errors import StatementFailure, disk_full
from raftsql.engine.queries.reader import LocalCursor, PageLimits, Row
from raftsql.engine.statements.runner import NO_COUNT
from raftsql.sql.access import share_left
from raftsql_common.spool import Spool
from raftsql_common.stored_types import Column, Done, ErrorCode, Failed

MAX_OPEN_RESULTS: Final = 128
"""Maximum number of spools in the process. Each holds a few megabytes or a file descriptor."""

_LENGTH_BYTES: Final = 4
"""The size of the number of rows, with which each page in a spool begins."""

_TOO_MANY_RESULTS: Final = Failed(
    ErrorCode.SQL,
    apsw.SQLITE_NOMEM,
    f"too many partly fetched results of write transactions (maximum {MAX_OPEN_RESULTS}, of which"
    " one user may have half); fetch the remaining rows of earlier queries, or close their cursors",
)

_spools: Final[WeakKeyDictionary[Spool, int]] = WeakKeyDictionary()
"""The open spools, each with its user."""


class LargeResult(Done, frozen=True, kw_only=True):
    """A query's result whose rows are in `spool`. It must be sent in pages, and never encoded."""

    spool: Spool
    page_count: int
    digest: bytes
    """A digest of the rows, with which a concurrent transaction compares a replay."""

    def pages(self) -> Iterator[tuple[int, bytes]]:
        """Yield the number of rows and the encoded rows of each page. Raises OSError."""
        for record in self.spool:
            yield int.from_bytes(record[:_LENGTH_BYTES]), record[_LENGTH_BYTES:]


def store(
    directory: Path, user: int, columns: list[Column], fetched: tuple[Row, ...], cursor: apsw.Cursor
) -> LargeResult:
    """Store the rows in `fetched` and the remaining rows of `cursor` in `directory`.

    The statement's `Check` limits the time and the disk space. Raises StatementFailure.
    """
    users = list(_spools.values())
    if share_left(users.count(user) if user else 0, len(users), MAX_OPEN_RESULTS) <= 0:
        raise StatementFailure(_TOO_MANY_RESULTS, ran=False)
    spool = Spool(directory)
    digest = blake2b(digest_size=16)
    page_count = 0
    _spools[spool] = user
    rows = LocalCursor("", columns, cursor, fetched)
    has_more = True
    try:
        while has_more:
            page = rows.fill(PageLimits())
            spool.append(page.length.to_bytes(_LENGTH_BYTES), page.rows)
            digest.update(page.rows)
            page_count = page_count + 1
            has_more = page.more is not None
    except BaseException as error:
        spool.close()
        del _spools[spool]
        if not isinstance(error, OSError):
            raise
        problem = f"the leader cannot store the query's result: {error}"
        failed = disk_full(problem, "Free disk space, or read fewer rows at a time")
        raise StatementFailure(failed, ran=False) from error
    return LargeResult(
        NO_COUNT, 0, columns, spool=spool, digest=digest.digest(), page_count=page_count
    )
