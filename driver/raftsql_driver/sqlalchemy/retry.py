"""Retries SQLAlchemy transactions after a conflict or a failover.

A transaction that fails with `SerializationFailure` was rolled back, so it can safely run again
from the start. The application passes the transaction's body as a function, which this module calls
once for each attempt.
"""

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Any

from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session, sessionmaker

# This import requires greenlet, which is optional in SQLAlchemy 2.1.
lazy from sqlalchemy.ext.asyncio import AsyncEngine, async_sessionmaker

from raftsql_driver.connection.aio import retry_async
from raftsql_driver.connection.blocking import retry
from raftsql_driver.errors import SerializationFailure
from raftsql_driver.transactions.retries import MAX_RETRIES
from raftsql_driver.transactions.transaction_client import SERIALIZABLE


def _level(connection: Connection, has_conflicted: bool) -> str:
    """Return the isolation level for a transaction's first attempt or for a retry.

    The first attempt keeps the configured level if it is serializable. After a conflict, a retry
    acquires the write lock before its first statement, which rules out another one.
    """
    if has_conflicted:
        return "SERIALIZABLE IMMEDIATE"
    configured: str = connection.get_isolation_level()
    return configured if configured in SERIALIZABLE else "SERIALIZABLE"


def _isolate_connection(connection: Connection, has_conflicted: bool) -> None:
    options: dict[str, Any] = {"isolation_level": _level(connection, has_conflicted)}
    connection.execution_options(**options)


def _isolate_session(session: Session, has_conflicted: bool) -> None:
    # The level can't be changed once the session has a connection, so read the configured level
    # from a separate connection.
    bind = session.get_bind()
    with bind.connect() if isinstance(bind, Engine) else nullcontext(bind) as connection:
        options: dict[str, Any] = {"isolation_level": _level(connection, has_conflicted)}
    session.connection(execution_options=options)


def _is_retryable(error: Exception) -> bool:
    return isinstance(error, DBAPIError) and isinstance(error.orig, SerializationFailure)


def run_transaction[T](
    begin: Engine | sessionmaker[Any],
    work: Callable[[Any], T],
    *,
    max_retries: int = MAX_RETRIES,
) -> T:
    """Call a function in a serializable transaction, and retry after a conflict or a failover.

    The transaction is committed if `work` returns, and rolled back if it raises. `work` may be
    called more than once, so it must not have side effects outside the database.

    The first attempt uses the engine's isolation level if it is serializable, and `SERIALIZABLE`
    otherwise. After a conflict, a retry uses `SERIALIZABLE IMMEDIATE`, which rules out another.

    Args:
        begin: An `Engine` or a `sessionmaker`.
        work: The function to run. It receives a `Connection` if `begin` is an engine, and a new
            `Session` if `begin` is a session maker.
        max_retries: Maximum number of retries after the first attempt, 10 by default.

    Returns:
        The value that `work` returned in the attempt that was committed.

    Raises:
        sqlalchemy.exc.OperationalError: All attempts failed, or the outcome of the commit is
            unknown. Its `orig` attribute is the driver's exception, such as
            `raftsql.SerializationFailure` or `raftsql.OutcomeUnknown`.
    """

    def attempt(has_conflicted: bool) -> T:
        if isinstance(begin, Engine):
            with begin.connect() as connection:
                _isolate_connection(connection, has_conflicted)
                with connection.begin():
                    return work(connection)
        with begin.begin() as session:
            _isolate_session(session, has_conflicted)
            return work(session)

    return retry(attempt, max_retries, _is_retryable)


async def run_async_transaction[T](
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
        max_retries: Maximum number of retries after the first attempt, 10 by default.

    Returns:
        The value that `work` returned in the attempt that was committed.

    Raises:
        sqlalchemy.exc.OperationalError: All attempts failed, or the outcome of the commit is
            unknown. Its `orig` attribute is the driver's exception.
    """

    async def attempt(has_conflicted: bool) -> T:
        if isinstance(begin, AsyncEngine):
            async with begin.connect() as connection:
                await connection.run_sync(_isolate_connection, has_conflicted)
                async with connection.begin():
                    return await work(connection)
        async with begin.begin() as session:
            await session.run_sync(_isolate_session, has_conflicted)
            return await work(session)

    return await retry_async(attempt, max_retries, _is_retryable)
