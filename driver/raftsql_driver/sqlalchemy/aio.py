"""The `raftsql+aio://` dialect, for SQLAlchemy's asyncio extension.

SQLAlchemy runs its blocking code in a greenlet. The adapters in this module give SQLAlchemy a
blocking interface, and implement each call by awaiting the asyncio driver.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from sqlalchemy import pool
from sqlalchemy.connectors.asyncio import (
    AsyncAdapt_dbapi_connection,
    AsyncAdapt_dbapi_module,
    AsyncAdapt_terminate,
)
from sqlalchemy.engine.url import URL
from sqlalchemy.util import await_only

import raftsql_driver
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.sqlalchemy.dialect import (
    AsyncRaftsqlPool,
    RaftsqlDialect,
    RaftsqlExecutionContext,
)


class AdaptedConnection(AsyncAdapt_terminate, AsyncAdapt_dbapi_connection):
    """Adapts an `AsyncConnection` to the blocking DB-API interface."""

    __slots__ = ()
    _connection: Any

    @property
    def isolation_level(self) -> str | None:
        """The driver's isolation level, or None in autocommit mode."""
        level: str | None = self._connection.isolation_level
        return level

    @isolation_level.setter
    def isolation_level(self, level: str | None) -> None:
        await_only(self._connection.set_isolation_level(level))

    def create_function(self, *args: Any, **options: Any) -> None:
        """Forward the call to the driver's connection, like SQLAlchemy's aiosqlite adapter."""
        await_only(self._connection.create_function(*args, **options))

    def read_barrier(self) -> None:
        """Forward the call to the driver's connection, for use in an event listener."""
        await_only(self._connection.read_barrier())

    def _ping(self) -> None:
        await_only(self._connection._ping())

    async def _terminate_graceful_close(self) -> None:
        await self._connection.close()

    def _terminate_force_close(self) -> None:
        """Close the connection without waiting, so that its transaction releases the write lock."""
        loop = self._connection._cluster.loop
        if not loop.is_closed():
            asyncio.run_coroutine_threadsafe(self._connection.close(), loop)


class AsyncDbapi(AsyncAdapt_dbapi_module):
    """A DB-API module whose `connect` returns adapted connections."""

    def __init__(self) -> None:
        self.driver = raftsql_driver
        self.dbapi_module = None

    def __getattr__(self, name: str) -> Any:
        return getattr(raftsql_driver, name)

    def connect(self, *args: Any, **options: Any) -> AdaptedConnection:
        """Connect to a cluster. Must be called inside SQLAlchemy's greenlet."""
        connect: Callable[..., Any] = options.pop("async_creator_fn", AsyncConnection.connect)
        return AdaptedConnection(self, await_only(connect(*args, **options)))


class AsyncExecutionContext(RaftsqlExecutionContext):
    """Adds server-side cursors, which fetch rows one page at a time."""

    def create_server_side_cursor(self) -> Any:
        return self._with_consistency(self._dbapi_connection.cursor(server_side=True))


class AsyncRaftsqlDialect(RaftsqlDialect):
    """The SQLAlchemy dialect for asyncio connections."""

    driver = "aio"
    is_async = True
    has_terminate = True
    supports_statement_cache = True
    supports_server_side_cursors = True
    execution_ctx_cls = AsyncExecutionContext

    @classmethod
    def import_dbapi(cls) -> Any:
        return AsyncDbapi()

    @classmethod
    def get_pool_class(cls, url: URL) -> type[pool.Pool]:
        return AsyncRaftsqlPool

    def get_driver_connection(self, connection: Any) -> Any:
        return connection._connection

    def do_terminate(self, dbapi_connection: Any) -> None:
        dbapi_connection.terminate()
