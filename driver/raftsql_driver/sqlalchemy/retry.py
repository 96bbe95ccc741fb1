"""Retries SQLAlchemy transactions after a conflict or a failover.

A transaction that fails with `SerializationFailure` was rolled back, so it can safely run again
from the start. The application passes the transaction's body as a function, so that it can be
called again.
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
from raftsql_driver.transaction import MAX_RETRIES

if TYPE_CHECKING:  # This import requires greenlet, which is optional in SQLAlchemy 2.1.
    from sqlalchemy.ext.asyncio import AsyncEngine, async_sessionmaker

T = TypeVar("T")


def _options(is_retry: bool) -> dict[str, Any]:
    """Return execution options for a serializable transaction, overriding the engine's level."""
    return {"isolation_level": "IMMEDIATE" if is_retry else "SERIALIZABLE"}


def _is_retryable(error: Exception) -> bool:
    return isinstance(error, DBAPIError) and isinstance(error.orig, SerializationFailure)


def run_transaction(
    begin: Engine | sessionmaker[Any],
    work: Callable[[Any], T],
    *,
    max_retries: int = MAX_RETRIES,
) -> T:
    """Call a function in a serializable transaction, and retry after a conflict or a failover.

    The transaction is committed if `work` returns, and rolled back if it raises. `work` may be
    called more than once, so it must not have side effects outside the database.

    Args:
        begin: An `Engine` or a `sessionmaker`.
        work: The function to run. It receives a `Connection` if `begin` is an engine, and a new
            `Session` if `begin` is a session maker.
        max_retries: Maximum number of retries after the first attempt.

    Returns:
        The value that `work` returned in the attempt that was committed.

    Raises:
        sqlalchemy.exc.OperationalError: All attempts failed, or the outcome of the commit is
            unknown. Its `orig` attribute is the driver's exception, such as
            `raftsql.SerializationFailure` or `raftsql.OutcomeUnknown`.
    """

    def attempt(is_retry: bool) -> T:
        if isinstance(begin, Engine):
            with begin.execution_options(**_options(is_retry)).begin() as connection:
                return work(connection)
        with begin.begin() as session:
            session.connection(execution_options=_options(is_retry))
            return work(session)

    return retry(attempt, max_retries, _is_retryable)


async def run_async_transaction(
    begin: AsyncEngine | async_sessionmaker[Any],
    work: Callable[[Any], Awaitable[T]],
    *,
    max_retries: int = MAX_RETRIES,
) -> T:
    """Await a function in a serializable transaction, and retry after a conflict or a failover.

    This is the asyncio version of [`run_transaction`][raftsql.sqlalchemy.run_transaction].

    Args:
        begin: An `AsyncEngine` or an `async_sessionmaker`.
        work: The coroutine function to run. It receives an `AsyncConnection` if `begin` is an
            engine, and a new `AsyncSession` if `begin` is a session maker.
        max_retries: Maximum number of retries after the first attempt.

    Returns:
        The value that `work` returned in the attempt that was committed.

    Raises:
        sqlalchemy.exc.OperationalError: All attempts failed, or the outcome of the commit is
            unknown. Its `orig` attribute is the driver's exception.
    """
    from sqlalchemy.ext.asyncio import AsyncEngine

    async def attempt(is_retry: bool) -> T:
        if isinstance(begin, AsyncEngine):
            async with begin.execution_options(**_options(is_retry)).begin() as connection:
                return await work(connection)
        async with begin.begin() as session:
            await session.connection(execution_options=_options(is_retry))
            return await work(session)

    return await retry_async(attempt, max_retries, _is_retryable)
