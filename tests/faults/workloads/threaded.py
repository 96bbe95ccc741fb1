"""Lets a workload use the blocking driver through the interface of the asyncio driver."""

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

import raftsql


class ThreadedConnection:
    """A blocking connection in a thread of its own."""

    _connection: Any
    timeout: float

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1)

    @classmethod
    async def connect(cls, url: str, **options: Any) -> ThreadedConnection:
        self = cls()
        opening = self._thread.submit(raftsql.connect, url, **options)
        self._connection = await asyncio.wrap_future(opening)
        self.timeout = self._connection.timeout
        return self

    async def _call(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        self._connection.timeout = self.timeout
        return await asyncio.wrap_future(self._thread.submit(function, *arguments, **options))

    async def execute(self, *arguments: Any, **options: Any) -> Any:
        cursor = await self._call(self._connection.execute, *arguments, **options)
        return SimpleNamespace(fetchall=partial(self._call, cursor.fetchall))

    async def set_isolation_level(self, level: str | None) -> None:
        await self._call(setattr, self._connection, "isolation_level", level)

    async def commit(self) -> None:
        await self._call(self._connection.commit)

    async def rollback(self) -> None:
        await self._call(self._connection.rollback)

    @asynccontextmanager
    async def transaction(self, mode: str) -> AsyncIterator[None]:
        block = self._connection.transaction(mode)
        await self._call(block.__enter__)
        try:
            yield
        except BaseException as error:
            await self._call(block.__exit__, type(error), error, None)
            raise
        await self._call(block.__exit__, None, None, None)

    async def close(self) -> None:
        await self._call(self._connection.close)
        self._thread.shutdown()
