"""The base class of the blocking and asyncio connections.

A connection is built in layers. No layer does I/O, and each layer depends only on the earlier
layers:

1. `_connection_state`: settings, counters and the bookmark.
2. `_sqlite3_compat`: sqlite3's limits, trace callback and unsupported methods.
3. `_transaction_control`: transactions, savepoints and pipelines.
4. `_execution`: statements, `executemany`, scripts and PRAGMAs.
5. `_local_reads`: reads from a node's database file, and the read barrier.

`BaseConnection` adds cursors and tracing. `connection` and `connection_async` add the public
methods, which perform the steps that these layers yield.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, TypeVar

from raftsql_driver.connection.cursor_base import AnyCursor
from raftsql_driver.conninfo import ConnInfo, ConsistencyLevel, Options
from raftsql_driver.errors import InvalidType, describe_type
from raftsql_driver.local.reads import LocalReads
from raftsql_driver.network.cluster import BaseCluster
from raftsql_driver.steps import Steps

CursorT = TypeVar("CursorT", bound=AnyCursor, covariant=True)


class BaseConnection(LocalReads, Generic[CursorT]):
    """The part of a connection that does no I/O."""

    _loan: tuple[object, int] | None = None
    """If the connection is borrowed from a pool, a tuple of the pool and the pool's fork count at
    the time of borrowing. Otherwise None."""

    def __init__(
        self,
        address: ConnInfo,
        cluster: BaseCluster,
        cursor_type: type[CursorT],
        options: Options[Any, Any],
    ) -> None:
        super().__init__(address, cluster, options)
        self._cursor_type = cursor_type
        self._cursor_factory: type[CursorT] = options.get("cursor_factory") or cursor_type
        self._traced: Callable[[Any, Steps[Any]], Steps[Any]] | None = None
        if address.tracing != "off":
            from raftsql_driver.tracing import traced  # This import requires OpenTelemetry.

            self._traced = traced

    def cursor(
        self,
        factory: Callable[[Any], CursorT] | None = None,
        *,
        consistency: ConsistencyLevel | None = None,
    ) -> CursorT:
        """Create a cursor.

        Args:
            factory: A cursor subclass, or a function that takes the connection and returns a
                cursor. The default is the connection's `cursor_factory`.
            consistency: The consistency level of the cursor's reads. The default is the
                connection's level.

        Returns:
            The new cursor.

        Raises:
            ProgrammingError: The connection is closed, or `factory` didn't return a cursor.
        """
        if self._closed:
            self._check_open()
        if factory is None:
            cursor = self._cursor_factory(self)
        else:
            cursor = factory(self)
            if not issubclass(type(cursor), self._cursor_type):
                raise InvalidType(f"the factory must return a cursor, not {describe_type(cursor)}")
        if consistency is not None:
            cursor.consistency = consistency
        return cursor
