"""Table previews, which consist of a table's first rows and its row count.

A live preview is refreshed after every change to the table.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress
from time import perf_counter
from typing import Any, Final

from raftsql.api.common.errors import HttpError
from raftsql.api.console import results
from raftsql.api.console.logins import BrowserLogin
from raftsql.session.sql.session import SqlSession
from raftsql_common.tokens import quoted
from raftsql_driver.errors import (
    ChangesLost,
    NotSupportedError,
    OperationalError,
    TimedOut,
    Unavailable,
)

FIRST_ROWS: Final = 50
COUNT_SECONDS: Final = 1.0
LIVE_SECONDS: Final = 1.0
"""Minimum interval between two refreshes of a live table."""
LIVE_SHARE: Final = 0.1
"""Maximum fraction of time to spend refreshing a live table, since counting rows can be slow."""
TIMEOUT_SECONDS: Final = 10.0


async def live_table(login: BrowserLogin, name: str) -> AsyncGenerator[dict[str, Any]]:
    """Yield a preview of a table immediately, and again after every change to the table."""
    async with login.lend() as session:
        await session.watch(name).begin()
        while True:
            started = perf_counter()
            # Read the position before the rows, so that no change is missed.
            ((position,),) = await session.read("SELECT raftsql_position()")
            yield await first_rows(session, name)
            elapsed = perf_counter() - started
            await asyncio.sleep(max(LIVE_SECONDS, elapsed / LIVE_SHARE))
            with suppress(ChangesLost):  # Harmless, because the rows are reloaded anyway.
                changes = session.watch(name, since=position)
                while not await anext(changes):
                    pass


async def first_rows(session: SqlSession, name: str) -> dict[str, Any]:
    """Return a table's first rows and its row count. The count is None if counting times out."""
    sql = f"SELECT * FROM {quoted(name)} LIMIT {FIRST_ROWS}"
    try:
        first: list[Any] = []
        statement = await session.prepare(sql)
        async with await session.stream(statement, "session", TIMEOUT_SECONDS) as result:
            while chunk := await result.fetch(lambda rows: list(map(results.row, rows))):
                first += chunk
        count = await _count(session, name)
    except (NotSupportedError, OperationalError) as error:
        if isinstance(error, NotSupportedError) or str(error).startswith("no such table"):
            raise HttpError(404, "not_found", str(error)) from error
        raise
    return {"rows": count, "columns": results.column_names(result.summary), "first": first}


async def _count(session: SqlSession, name: str) -> int | None:
    with suppress(TimedOut, Unavailable):
        sql = f"SELECT count(*) FROM {quoted(name)}"
        ((count,),) = await session.read(sql, None, "session", COUNT_SECONDS)
        return int(count)
    return None
