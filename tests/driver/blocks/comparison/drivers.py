"""Runs a program on one of the compared drivers, and reports its outcome."""

import asyncio
import inspect
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple


class Outcome(NamedTuple):
    """Whether a database error has reached a program, and the rows that it has stored."""

    raises: bool
    rows: list[int]


@dataclass
class Driver:
    """A module with psycopg's interface, and a database that has an empty table `t(a)`."""

    module: Any
    url: str
    pools: Any = None
    """The module that has the connection pools."""
    dialects: tuple[str, str] = ("raftsql", "raftsql+aio")
    """SQLAlchemy's names for the blocking and the asyncio driver."""
    _opened: list[Any] = field(default_factory=list)

    def connect(self, *, autocommit: bool = True, is_shared: bool = False) -> Any:
        options = self._sharing(is_shared)
        if autocommit and self.pools:  # sqlite3's `with connection:` would do nothing.
            options["autocommit"] = True
        self._opened.append(connection := self.module.connect(self.url, **options))
        return connection

    async def connect_async(self, *, autocommit: bool = True) -> Any:
        options = {"autocommit": True} if autocommit else {}
        self._opened.append(
            opened := await self.module.AsyncConnection.connect(self.url, **options)
        )
        return opened

    def pool(self, *, is_async: bool = False, is_shared: bool = False) -> Any:
        kind = self.pools.AsyncConnectionPool if is_async else self.pools.ConnectionPool
        return kind(self.url, kwargs=self._sharing(is_shared), min_size=1, max_size=1, open=False)

    def _sharing(self, is_shared: bool) -> dict[str, bool]:
        """Return the options that let threads share a transaction, as psycopg always does."""
        needs_option = is_shared and self.module.__name__ != "psycopg"
        return {"check_same_thread": False} if needs_option else {}

    def sqlalchemy_url(self, *, is_async: bool = False) -> str:
        return f"{self.dialects[is_async]}:{self.url.partition(':')[2]}"

    def run(self, program: Callable[[Driver], Any]) -> Outcome:
        """Run a program, close its connections, and empty the table again."""
        raises = False
        try:
            if inspect.iscoroutinefunction(program):
                asyncio.run(self._run_async(program))
            else:
                program(self)
        except self.module.Error:
            raises = True
        while self._opened:
            self._opened.pop().close()
        with closing(self.module.connect(self.url)) as connection:
            rows = sorted(a for (a,) in connection.execute("DELETE FROM t RETURNING a"))
            connection.commit()
        return Outcome(raises, rows)

    async def _run_async(self, program: Callable[[Driver], Any]) -> None:
        try:
            await program(self)
        finally:
            await asyncio.sleep(0)  # The event loop now starts to close the dropped generators.
            closers = [t for t in asyncio.all_tasks() if "athrow" in type(t.get_coro()).__name__]
            await asyncio.gather(*closers, return_exceptions=True)
            while self._opened:
                with suppress(self.module.Error):
                    await self._opened.pop().close()


def block(connection: Any) -> Any:
    """Return the connection's transaction block. sqlite3 only has `with connection:`."""
    return connection if isinstance(connection, sqlite3.Connection) else connection.transaction()


def write(connection: Any, value: int) -> Any:
    return connection.execute(f"INSERT INTO t VALUES({value})")
