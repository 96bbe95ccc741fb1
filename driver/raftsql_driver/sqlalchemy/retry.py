"""Retry a transaction of SQLAlchemy's after a conflict or a failover.

A SerializationFailure means that nothing happened, so the work may be repeated from its beginning.
Only the program knows that beginning, and passes the work as a function.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeVar

from sqlalchemy.engine import Engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import sessionmaker

from raftsql_driver.connection import retry
from raftsql_driver.connection_async import retry_async
from raftsql_driver.errors import SerializationFailure
from raftsql_driver.transaction import RETRIES_MAX

if TYPE_CHECKING:  # It needs greenlet, which SQLAlchemy 2.1 only installs for asyncio.
    from sqlalchemy.ext.asyncio import AsyncEngine, async_sessionmaker

T = TypeVar("T")


def _options(is_retry: bool) -> dict[str, Any]:
    """Return a serializable level whatever the engine's is: the reads must hold at the write."""
    return {"isolation_level": "IMMEDIATE" if is_retry else "SERIALIZABLE"}


def _is_retryable(error: Exception) -> bool:
    return isinstance(error, DBAPIError) and isinstance(error.orig, SerializationFailure)


def run_transaction(
    begin: Engine | sessionmaker[Any],
    work: Callable[[Any], T],
    *,
    retries_max: int = RETRIES_MAX,
) -> T:
    """Call `work` with a connection, or a session, in a transaction of its own, and commit.

    `work` may run more than once, so it must do nothing that a rollback does not undo.
    """

    def attempt(is_retry: bool) -> T:
        if isinstance(begin, Engine):
            with begin.execution_options(**_options(is_retry)).begin() as connection:
                return work(connection)
        with begin.begin() as session:
            session.connection(execution_options=_options(is_retry))
            return work(session)

    return retry(attempt, retries_max, _is_retryable)


async def run_async_transaction(
    begin: AsyncEngine | async_sessionmaker[Any],
    work: Callable[[Any], Awaitable[T]],
    *,
    retries_max: int = RETRIES_MAX,
) -> T:
    """Do the same for asyncio: `work` is called with an AsyncConnection or an AsyncSession."""
    from sqlalchemy.ext.asyncio import AsyncEngine

    async def attempt(is_retry: bool) -> T:
        if isinstance(begin, AsyncEngine):
            async with begin.execution_options(**_options(is_retry)).begin() as connection:
                return await work(connection)
        async with begin.begin() as session:
            await session.connection(execution_options=_options(is_retry))
            return await work(session)

    return await retry_async(attempt, retries_max, _is_retryable)
