"""Runs random programs on either driver, and reports those that break the oracle's rules.

python -m tests.driver.blocks.model [--programs 20000] [--first SEED]
"""

import argparse
import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, nullcontext
from threading import Thread
from typing import Any, Final

from raftsql_driver import errors
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.connection.blocking import connect
from raftsql_driver.pool import AsyncConnectionPool, ConnectionPool
from raftsql_driver.redirect import connection as redirected
from tests.driver.blocks.memory import URL, AsyncMemory, Memory, installed
from tests.driver.blocks.oracle import AsyncScope, History, Scope
from tests.driver.blocks.programs import MODES, write_program
from tests.support.interrupts import Failure

_OPTIONS: Final = {"autocommit": {"autocommit": True}, "serializable": {"autocommit": False}}


class Run:
    """One program on the blocking driver, and the generators that it has started."""

    modes = MODES
    cluster_type = Memory

    def __init__(self, seed: int) -> None:
        self.mode = self.modes[seed % len(self.modes)]
        self.source = write_program(seed, self.mode, is_async=isinstance(self, AsyncRun))
        self.cluster = self.cluster_type(seed)
        self.history = History(imitates_sqlite3=self.mode == "redirect")
        self._generators: dict[int, Any] = {}
        self._problems: list[str] = []
        self._options = _OPTIONS.get(self.mode, {})

    def _load(self, pool: Any) -> Callable[..., Any]:
        names = {"generators": self, "caught": self.caught, "wrapped": self.wrapped, "pool": pool}
        exec(self.source, names := names | {"Failure": Failure})
        return names["main"]

    @contextmanager
    def caught(self) -> Iterator[None]:
        try:
            yield
        except (Failure, errors.Error) as error:
            self.history.note_error(error)
            self.history.last_error = next(self.history.clock)

    def _check_leftover(self, connection: Any) -> None:
        if connection.in_transaction and not connection.transaction_lost:
            self._problems.append("a transaction has outlived all blocks")

    def problems(self) -> list[str]:
        problems = [*self.history.problems(self.cluster.stored), *self._problems]
        return problems + ["a transaction is still open"] * bool(self.cluster.transactions)

    def run(self) -> list[str]:
        if self.mode == "redirect":
            connection = redirected.connect(redirected.RedirectTarget(URL), "app.db")
        else:
            connection = connect(URL, **self._options)
        scope = Scope(self.history, [], None)
        with closing(connection), ConnectionPool(URL) as pool:
            self._load(pool)(connection, scope)
            self._generators.clear()
            self._check_leftover(connection)
            # The first block may report an abandoned transaction, and the second must work.
            for errors_allowed in self.caught(), nullcontext():
                with errors_allowed, scope.block("c") as inner, connection:
                    inner.write(connection)
            return self.problems()

    @contextmanager
    def wrapped(self, connection: Any) -> Iterator[None]:
        with connection.transaction():
            yield

    def start(self, number: int, generator: Any) -> Any:
        self._generators[number] = generator
        return self.step(number)

    def step(self, number: int) -> Any:
        next(self._generators.get(number, iter(())), None)

    def finish(self, number: int) -> Any:
        list(self._generators.get(number, ()))

    def close(self, number: int) -> Any:
        if number in self._generators:
            self._generators[number].close()

    def drop(self, number: int) -> Any:
        self._generators.pop(number, None)

    def close_elsewhere(self, number: int) -> Any:
        return self._elsewhere(self.close, number)

    def finish_elsewhere(self, number: int) -> Any:
        return self._elsewhere(self.finish, number)

    def _elsewhere(self, end: Callable[[int], Any], number: int) -> Any:
        if number in self._generators:
            self.history.is_error_justified |= end == self.finish  # `check_same_thread` rejects it.
            thread = Thread(target=self.caught()(end), args=[number])
            thread.start()
            thread.join()


class AsyncRun(Run):
    """One program on the asyncio driver. The event loop closes a dropped generator later."""

    modes = MODES[:-1]
    cluster_type = AsyncMemory

    async def run(self) -> list[str]:
        connection = await AsyncConnection.connect(URL, **self._options)
        scope = AsyncScope(self.history, [], None)
        async with AsyncConnectionPool(URL) as pool:
            await self._load(pool)(connection, scope)
            self._generators.clear()
            await _settle()
            self._check_leftover(connection)
            for errors_allowed in self.caught(), nullcontext():
                with errors_allowed:
                    async with scope.block("c") as inner, connection:
                        await inner.write(connection)
            await _settle()
            problems = self.problems()
        await connection.close()
        return problems

    @asynccontextmanager
    async def wrapped(self, connection: Any) -> AsyncIterator[None]:
        async with connection.transaction():
            yield

    async def step(self, number: int) -> None:
        if number in self._generators:
            await anext(self._generators[number], None)

    async def finish(self, number: int) -> None:
        if number in self._generators:
            async for _ in self._generators[number]:
                pass

    async def close(self, number: int) -> None:
        if number in self._generators:
            await self._generators[number].aclose()

    async def drop(self, number: int) -> None:
        super().drop(number)

    async def _elsewhere(self, end: Callable[[int], Any], number: int) -> None:
        await asyncio.create_task(end(number))


async def _settle() -> None:
    """Wait until the event loop has closed the dropped generators."""
    await asyncio.sleep(0)
    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(tasks)
    await asyncio.sleep(0)


DRIVERS: Final = {"blocking": Run, "asyncio": AsyncRun}


def failures(kind: type[Run], seeds: range) -> Iterator[str]:
    """Run the program of each seed, and describe those that fail."""
    run: Run
    with installed(lambda: run.cluster), asyncio.Runner() as runner:
        for seed in seeds:
            run = kind(seed)
            try:
                problems = runner.run(run.run()) if kind is AsyncRun else run.run()
            except errors.Error as error:
                problems = [f"the connection does not work afterward: {error!r}"]
            if problems:
                yield f"{run.mode}, seed {seed}: {'; '.join(problems)}\n{run.source}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--programs", type=int, default=20_000, help="programs for each driver")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    status = 0
    for driver, kind in DRIVERS.items():
        found = list(failures(kind, range(options.first, options.first + options.programs)))
        print(f"{driver}: {len(found)} of {options.programs} programs failed")
        if found:
            print(min(found, key=len))
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
