"""Pools of connections for threads and for asyncio, with psycopg_pool's names.

Connections share the process's streams and cost next to nothing, so a pool is not needed for speed.
It bounds how many transactions are open at once, and serves its callers in their order.
"""

# ruff: noqa: ASYNC109 - `timeout` is a keyword of the blocking forms too

from __future__ import annotations

import asyncio
import os
import threading
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from typing import Any, Final, Generic, Self, TypeVar
from weakref import WeakSet

from raftsql_driver.connection import Connection
from raftsql_driver.connection_async import AsyncConnection
from raftsql_driver.errors import Error, PoolClosed, PoolTimeout, ProgrammingError, TooManyRequests
from raftsql_driver.generators import WAIT_S_MAX

C = TypeVar("C", Connection, AsyncConnection)
R = TypeVar("R")
"""The result of a callback: None, or an awaitable."""

Turn = threading.Event | asyncio.Event
"""A caller's place in the queue. It is set when the caller may have a connection."""


class _Pool(Generic[C, R]):
    """The idle connections, and a fair semaphore for those that may be in use."""

    def __init__(
        self,
        conninfo: str | None = None,
        *,
        kwargs: dict[str, Any] | None = None,
        min_size: int = 1,
        max_size: int | None = None,
        open: bool = True,
        configure: Callable[[C], R] | None = None,
        reset: Callable[[C], R] | None = None,
        name: str = "raftsql",
        timeout: float = 30.0,
        max_waiting: int = 0,
    ) -> None:
        if min_size < 0 or (max_size is not None and max_size < max(1, min_size)):
            raise ProgrammingError(
                f"min_size={min_size}, max_size={max_size}: a pool needs room for at least one "
                "connection, and for min_size of them"
            )
        self.conninfo, self.kwargs = conninfo, kwargs or {}
        self.min_size, self.max_size = min_size, max_size
        self.name, self.timeout, self.max_waiting = name, timeout, max_waiting
        self._configure: Callable[[C], R] | None = configure
        self._reset: Callable[[C], R] | None = reset
        self._closed = not open
        self._lock = threading.Lock()
        self._idle: list[C] = []
        self._in_use = 0
        self._waiting: deque[Turn] = deque()
        self._forks = 0
        _pools.add(self)

    def __repr__(self) -> str:
        state = "closed" if self._closed else "open"
        bound = "" if self.max_size is None else f" of {self.max_size}"
        kind = type(self).__name__
        return f"<raftsql.{kind} {self.name!r} {state}, {self._in_use}{bound} in use>"

    @property
    def closed(self) -> bool:
        """Whether the pool gives out no connections."""
        return self._closed

    def get_stats(self) -> dict[str, int]:
        """Return how many connections there are and are idle, and how many callers wait."""
        with self._lock:
            return {
                "pool_size": self._in_use + len(self._idle),
                "pool_available": len(self._idle),
                "requests_waiting": len(self._waiting),
            }

    def _enqueue(self, turn: Turn) -> None:
        """Set the turn at once if `max_size` allows, else when a connection comes back."""
        with self._lock:
            self._check_open()
            if self.max_size is None or self._in_use < self.max_size:
                self._in_use += 1
                turn.set()
            elif self.max_waiting and len(self._waiting) >= self.max_waiting:
                raise TooManyRequests(
                    f"{len(self._waiting)} callers wait for a connection of the pool {self.name!r} "
                    "already; raise max_size or max_waiting"
                )
            else:
                self._waiting.append(turn)

    def _take_idle(self, turn: Turn) -> C | None:
        """Return a connection for this turn; None if the caller has to make one."""
        with self._lock:
            self._check_open()
            if not turn.is_set():
                raise PoolTimeout(
                    f"no connection of the pool {self.name!r} was free in time; "
                    f"all {self.max_size} are in use"
                )
            while self._idle:
                connection = self._idle.pop()
                if not connection.closed:
                    return connection
            return None

    def _check_open(self) -> None:
        if self._closed:
            raise PoolClosed(f"the pool {self.name!r} is not open; call open(), or use `with`")

    def _give_up(self, turn: Turn) -> None:
        """Leave the queue, or give this turn's slot to the next caller."""
        with self._lock:
            if turn in self._waiting:
                self._waiting.remove(turn)
            else:
                self._free()

    def _free(self) -> None:
        if self._waiting:
            self._waiting.popleft().set()
        else:
            self._in_use -= 1

    def _end_loan(self, connection: C) -> None:
        """Check that the connection is borrowed from this pool, and mark it as returned."""
        with self._lock:
            pool, forks = connection._loan or (None, 0)
            if pool is not self:
                raise ProgrammingError(
                    f"this connection is not borrowed from the pool {self.name!r}, or was given "
                    "back already"
                )
            connection._loan = None
            if forks != self._forks:
                self._in_use += 1  # `_keep` ends a loan that this process has not counted.

    def _keep(self, connection: C) -> bool:
        """Free a connection's slot and keep it idle; return False if it has to be closed."""
        with self._lock:
            self._free()
            if not self._closed and not connection.closed:
                self._idle.append(connection)
            return not self._closed

    def _close(self) -> list[C]:
        """Close the pool, wake the waiting callers, and return the idle connections."""
        with self._lock:
            self._closed = True
            self._in_use += len(self._waiting)  # Each frees its slot when it wakes.
            while self._waiting:
                self._waiting.popleft().set()
            idle, self._idle = self._idle, []
            return idle

    def _after_fork_in_child(self) -> None:
        """Forget the threads of the parent: those that borrowed, waited, or held the lock."""
        self._lock, self._waiting, self._in_use = threading.Lock(), deque(), 0
        self._forks += 1


_pools: Final[WeakSet[_Pool[Any, Any]]] = WeakSet()


def _after_fork_in_child() -> None:
    for pool in _pools:
        pool._after_fork_in_child()


os.register_at_fork(after_in_child=_after_fork_in_child)


class ConnectionPool(_Pool[Connection, None]):
    """Connections for threads to borrow."""

    def open(self, wait: bool = False, timeout: float = 30.0) -> None:
        """Begin to give out connections; `wait` makes the first ones now."""
        self._closed = False
        if wait:
            self.wait(timeout)

    def wait(self, timeout: float = 30.0) -> None:
        """Make `min_size` connections now, so that a wrong address shows now."""
        with ExitStack() as borrowed:
            for _ in range(self.min_size):
                borrowed.callback(self.putconn, self.getconn(timeout))

    @contextmanager
    def connection(self, timeout: float | None = None) -> Iterator[Connection]:
        """Borrow a connection: commits at the end of the block, rolls back on an exception."""
        connection = self.getconn(timeout)
        try:
            with connection:
                yield connection
        finally:
            self.putconn(connection)

    def getconn(self, timeout: float | None = None) -> Connection:
        """Borrow a connection; give it back with `putconn`."""
        turn, connection = threading.Event(), None
        self._enqueue(turn)
        try:
            turn.wait(min(self.timeout if timeout is None else timeout, WAIT_S_MAX))
            connection = self._take_idle(turn)
            if connection is None:
                options: dict[str, Any] = {"check_same_thread": False} | self.kwargs
                connection = Connection(self.conninfo, **options)
                if self._configure is not None:
                    with connection:  # A transaction of the callback ends with it.
                        self._configure(connection)
            connection._loan = self, self._forks
            return connection
        except BaseException:
            if connection is not None:
                connection.close()
            self._give_up(turn)
            raise

    def putconn(self, connection: Connection) -> None:
        """Give a connection back; an open transaction is rolled back."""
        self._end_loan(connection)
        try:
            connection.rollback()
            if self._reset is not None:
                with connection:
                    self._reset(connection)
        except BaseException as error:
            connection.close()
            if not isinstance(error, Error):
                raise
        finally:
            if not self._keep(connection):
                connection.close()

    def close(self) -> None:
        """Close the idle connections now, and the others when they come back."""
        for connection in self._close():
            connection.close()

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncConnectionPool(_Pool[AsyncConnection, Awaitable[None]]):
    """Connections for tasks to borrow. The methods are those of `ConnectionPool`."""

    async def open(self, wait: bool = False, timeout: float = 30.0) -> None:
        self._closed = False
        if wait:
            await self.wait(timeout)

    async def wait(self, timeout: float = 30.0) -> None:
        async with AsyncExitStack() as borrowed:
            for _ in range(self.min_size):
                borrowed.push_async_callback(self.putconn, await self.getconn(timeout))

    @asynccontextmanager
    async def connection(self, timeout: float | None = None) -> AsyncIterator[AsyncConnection]:
        connection = await self.getconn(timeout)
        try:
            async with connection:
                yield connection
        finally:
            await self.putconn(connection)

    async def getconn(self, timeout: float | None = None) -> AsyncConnection:
        turn, connection = asyncio.Event(), None
        self._enqueue(turn)
        try:
            if not turn.is_set():
                with suppress(TimeoutError):
                    async with asyncio.timeout(self.timeout if timeout is None else timeout):
                        await turn.wait()
            connection = self._take_idle(turn)
            if connection is None:
                connection = await AsyncConnection.connect(self.conninfo, **self.kwargs)
                if self._configure is not None:
                    async with connection:  # A transaction of the callback ends with it.
                        await self._configure(connection)
            connection._loan = self, self._forks
            return connection
        except BaseException:
            if connection is not None:
                await connection.close()
            self._give_up(turn)
            raise

    async def putconn(self, connection: AsyncConnection) -> None:
        self._end_loan(connection)
        try:
            await connection.rollback()
            if self._reset is not None:
                async with connection:
                    await self._reset(connection)
        except BaseException as error:
            await connection.close()
            if not isinstance(error, Error):
                raise
        finally:
            if not self._keep(connection):
                await connection.close()

    async def close(self) -> None:
        for connection in self._close():
            await connection.close()

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
