"""Table previews, which consist of a table's first rows and its row count.

A live preview is refreshed after every change to the table.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress
from time import perf_counter
from typing import Any, Final

from raftsql.api.console import results
from raftsql.api.console.logins import Login
from raftsql.api.web.errors import HttpError
from raftsql.net.throttle import Throttle
from raftsql_common.tokens import quoted
from raftsql_driver.connection.aio import AsyncConnection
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


async def live_table(
    throttle: Throttle, login: Login, name: str
) -> AsyncGenerator[dict[str, Any], None]:
    """Yield a preview of a table immediately, and again after every change to the table."""
    async with login.lend() as connection:
        await connection.watch(name).begin()
        while True:
            started = perf_counter()
            # Read the position before the rows, so that no change is missed.
            cursor = await connection.execute("SELECT raftsql_position()")
            ((position,),) = await cursor.fetchall()
            yield await first_rows(throttle, connection, name)
            elapsed = perf_counter() - started
            await asyncio.sleep(max(LIVE_SECONDS, elapsed / LIVE_SHARE))
            with suppress(ChangesLost):  # Harmless, because the rows are reloaded anyway.
                changes = connection.watch(name, since=position)
                while not await anext(changes):
                    pass


async def first_rows(throttle: Throttle, connection: AsyncConnection, name: str) -> dict[str, Any]:
    """Return a table's first rows and its row count. The count is None if counting times out."""
    sql = f"SELECT * FROM {quoted(name)} LIMIT {FIRST_ROWS}"
    try:
        cursor = await connection.execute(sql, consistency="session", timeout=TIMEOUT_SECONDS)
        first = []
        for values in await cursor.fetchall():
            started = perf_counter()
            first.append(results.row(values)[0])
            await throttle.pause(started)
        count = await _count(connection, name)
    except (NotSupportedError, OperationalError) as error:
        if isinstance(error, NotSupportedError) or str(error).startswith("no such table"):
            raise HttpError(404, "not_found", str(error)) from error
        raise
    return {"rows": count, "columns": results.column_names(cursor), "first": first}


async def _count(connection: AsyncConnection, name: str) -> int | None:
    with suppress(TimedOut, Unavailable):
        cursor = await connection.execute(
            f"SELECT count(*) FROM {quoted(name)}", consistency="session", timeout=COUNT_SECONDS
        )
        ((count,),) = await cursor.fetchall()
        return int(count)
    return None
