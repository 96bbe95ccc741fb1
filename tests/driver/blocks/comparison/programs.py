"""Programs that use blocks in generators, wrappers, tasks and threads."""

import asyncio
import heapq
import itertools
from collections.abc import AsyncGenerator, Callable, Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import (
    AsyncExitStack,
    ExitStack,
    aclosing,
    asynccontextmanager,
    closing,
    contextmanager,
    suppress,
)
from typing import Any, Final
from unittest import mock

from tests.driver.blocks.comparison.drivers import Driver, block, write
from tests.support.interrupts import Failure

type Program = Callable[[Driver], Any]

PSYCOPG_PROGRAMS: Final[dict[str, Program]] = {}
SQLITE3_PROGRAMS: Final[dict[str, Program]] = {}

THREE_ROWS: Final = "SELECT 1 UNION ALL SELECT 2 UNION ALL SELECT 3"


def for_psycopg(program: Program) -> Program:
    return PSYCOPG_PROGRAMS.setdefault(program.__name__, program)


def for_sqlite3(program: Program) -> Program:
    return SQLITE3_PROGRAMS.setdefault(program.__name__, program)


def for_both(program: Program) -> Program:
    return for_psycopg(for_sqlite3(program))


def rows(c: Any, writes: Iterable[int] = ()) -> Generator[int]:
    with block(c):
        for value in writes:
            write(c, value)
        for (value,) in c.execute(THREE_ROWS).fetchall():
            yield value


async def async_rows(c: Any) -> AsyncGenerator[int]:
    async with c.transaction():
        for (value,) in await (await c.execute(THREE_ROWS)).fetchall():
            yield value


def in_thread(call: Callable[[], object]) -> None:
    with ThreadPoolExecutor(1) as thread:
        thread.submit(call).result()


# A consumer that leaves an async generator to the event loop.


@for_psycopg
async def write_after_async_break(db: Driver) -> None:
    c = await db.connect_async()
    async for _ in async_rows(c):
        break
    await write(c, 1)


@for_psycopg
async def write_after_nested_async_break(db: Driver) -> None:
    c = await db.connect_async()
    async with c.transaction():
        await write(c, 1)
        async for _ in async_rows(c):
            break
        await write(c, 2)
        await write(c, 3)


@for_psycopg
async def failing_block_after_async_break(db: Driver) -> None:
    c = await db.connect_async()
    async for _ in async_rows(c):
        break
    with suppress(Failure):
        async with c.transaction():
            await write(c, 1)
            await write(c, 2)
            raise Failure


@for_psycopg
async def commit_after_async_break(db: Driver) -> None:
    c = await db.connect_async(autocommit=False)
    async for _ in async_rows(c):
        break
    await write(c, 1)
    await write(c, 2)
    await c.commit()


@for_psycopg
async def block_ends_after_async_break(db: Driver) -> None:
    c = await db.connect_async()
    async with c.transaction():
        await write(c, 1)
        async for _ in async_rows(c):
            break


@for_psycopg
async def async_break_with_aclosing(db: Driver) -> None:
    c = await db.connect_async()
    async with c.transaction():
        await write(c, 1)
        async with aclosing(async_rows(c)) as found:
            await anext(found)
        await write(c, 2)


# A generator that outlives its loan, its thread or its transaction.


@for_psycopg
def reader_outlives_loan(db: Driver) -> None:
    with db.pool() as pool, pool.connection() as c:
        next(found := rows(c))
    found.close()


@for_psycopg
def reader_is_closed_during_next_loan(db: Driver) -> None:
    with db.pool() as pool:
        with suppress(db.module.Error), pool.connection() as c:
            next(found := rows(c))
        with pool.connection() as c:
            write(c, -100)
            del found
            write(c, 100)


@for_psycopg
async def async_reader_is_closed_during_next_loan(db: Driver) -> None:
    async with db.pool(is_async=True) as pool:
        with suppress(db.module.Error):
            async with pool.connection() as c:
                await anext(async_rows(c))
        async with pool.connection() as c:
            await write(c, -100)
            await write(c, 100)


@for_both
def reader_is_closed_in_other_thread(db: Driver) -> None:
    next(found := rows(c := db.connect()))
    with suppress(db.module.Error):  # As in a finalizer.
        in_thread(found.close)
    for value in range(3):
        with block(c):
            write(c, value)


@for_both
def writer_finishes_in_other_thread(db: Driver) -> None:
    next(job := rows(c := db.connect(), [1]))
    in_thread(lambda: list(job))
    with block(c):
        write(c, 2)


@for_psycopg
def reader_outlives_transaction(db: Driver) -> None:
    def reader() -> Generator[None]:
        with block(c):
            yield
            c.execute(THREE_ROWS)

    next(first := rows(c := db.connect()))
    next(second := reader())
    first.close()
    list(second)


@for_psycopg
def pipeline_of_generator_fails(db: Driver) -> None:
    def job() -> Generator[None]:
        with c.pipeline():
            yield
            raise Failure

    c = db.connect()
    with suppress(Failure):
        for _ in job():
            write(c, 1)


# A generator that reads, and a consumer that writes.


@for_both
def consumer_writes_and_finishes(db: Driver) -> None:
    for value in rows(c := db.connect()):
        write(c, value)


@for_both
def consumer_uses_blocks_and_finishes(db: Driver) -> None:
    for value in rows(c := db.connect()):
        with suppress(Failure), block(c):
            write(c, value)
            if value == 2:
                raise Failure


@for_both
def consumer_breaks_from_nested_reader(db: Driver) -> None:
    with block(c := db.connect()):
        write(c, 1)
        for _ in rows(c):
            break


@for_both
def consumer_writes_and_breaks(db: Driver) -> None:
    for value in rows(c := db.connect()):
        write(c, value)
        break
    with block(c):
        write(c, 9)


@for_both
def consumer_writes_and_breaks_from_nested_reader(db: Driver) -> None:
    with block(c := db.connect()):
        for value in rows(c):
            write(c, value)
            break
        write(c, 9)


@for_both
def consumer_writes_in_block_and_breaks_and_closes(db: Driver) -> None:
    with closing(db.connect()) as c:
        for value in rows(c):
            with block(c):
                write(c, value)
            break


@for_both
def consumer_writes_and_fails(db: Driver) -> None:
    c = db.connect()
    with suppress(Failure):
        for value in rows(c):
            write(c, value)
            raise Failure
    with block(c):
        write(c, 9)


@for_both
def consumer_keeps_reader_beyond_block(db: Driver) -> None:
    with block(c := db.connect()):
        write(c, 1)
        next(found := rows(c))
    found.close()


@for_both
def consumer_peeks_and_then_writes_in_block(db: Driver) -> None:
    next(found := rows(c := db.connect()))
    with block(c):
        for value in found:
            write(c, value)


@for_both
def consumer_zips_readers(db: Driver) -> None:
    list(zip(rows(c := db.connect()), rows(c), strict=False))
    with block(c):
        write(c, 1)


@for_both
def consumer_merges_readers(db: Driver) -> None:
    list(heapq.merge(rows(c := db.connect()), rows(c)))
    with block(c):
        write(c, 1)


@for_both
def consumer_batches_reader(db: Driver) -> None:
    for batch in itertools.batched(rows(c := db.connect()), 2, strict=False):
        with block(c):
            for value in batch:
                write(c, value)


# A generator that writes.


def open_batches(c: Any) -> Generator[int]:
    for value in 10, 20, 30:
        with block(c):
            write(c, value)
            yield value


def jobs(c: Any) -> Generator[int]:
    """Yield three jobs. The second one fails, together with its consumer's writes."""
    for value in 10, 20, 30:
        with suppress(Failure), block(c):
            yield value
            write(c, value)
            if value == 20:
                raise Failure


@for_both
def break_after_committed_batch(db: Driver) -> None:
    def batches() -> Generator[int]:
        for value in 10, 20, 30:
            with block(c):
                write(c, value)
            yield value

    c = db.connect()
    for value in itertools.islice(batches(), 2):
        with block(c):
            write(c, value + 1)


@for_both
def consumer_writes_in_open_batches(db: Driver) -> None:
    for value in open_batches(c := db.connect()):
        write(c, value + 1)


@for_both
def break_from_open_batch(db: Driver) -> None:
    list(itertools.islice(open_batches(c := db.connect()), 2))
    with block(c):
        write(c, 99)


@for_psycopg
def break_from_nested_open_batch(db: Driver) -> None:
    with block(c := db.connect()):
        list(itertools.islice(open_batches(c), 2))


@for_both
def failed_job_is_skipped(db: Driver) -> None:
    for value in jobs(c := db.connect()):
        write(c, value + 1)


@for_psycopg
def failed_nested_job_is_skipped(db: Driver) -> None:
    with block(c := db.connect()):
        for value in jobs(c):
            write(c, value + 1)


@for_sqlite3
def generator_calls_commit(db: Driver) -> None:
    def job() -> Generator[int]:
        with c:
            for value in 10, 20:
                write(c, value)
                yield value
                c.commit()

    c = db.connect(autocommit=False)
    for value in job():
        write(c, value + 1)


@for_sqlite3
def consumer_calls_rollback(db: Driver) -> None:
    def job() -> Generator[int]:
        with c:
            for value in 10, 20, 30:
                write(c, value)
                yield value

    c = db.connect(autocommit=False)
    for value in job():
        write(c, value + 1)
        c.rollback() if value == 20 else c.commit()


def fixture(c: Any, *, fails: bool) -> Generator[None]:
    with suppress(Failure), block(c):
        yield
        if fails:
            raise Failure


def use_nested_fixtures(c: Any, *, fails: bool) -> None:
    for _ in fixture(c, fails=fails):
        write(c, 1)
        for _ in fixture(c, fails=True):
            write(c, 2)
        write(c, 3)


@for_psycopg
def fixture_rolls_back_after_savepoint(db: Driver) -> None:
    use_nested_fixtures(db.connect(), fails=True)


@for_psycopg
def fixture_commits_after_savepoint(db: Driver) -> None:
    use_nested_fixtures(db.connect(), fails=False)


@for_psycopg
async def async_fixtures_share_task_with_test(db: Driver) -> None:
    """AnyIO's pytest plugin runs fixtures in this way."""

    async def async_fixture(*, fails: bool) -> AsyncGenerator[None]:
        with suppress(Failure):
            async with c.transaction():
                yield
                if fails:
                    raise Failure

    c = await db.connect_async()
    async for _ in async_fixture(fails=False):
        await write(c, 1)
        for test in 2, 3:
            async for _ in async_fixture(fails=True):
                await write(c, test)


# Wrappers.


@contextmanager
def wrapped(c: Any) -> Generator[None]:
    with block(c):
        yield


def use_wrapper(c: Any, wrapper: Callable[[Any], Any]) -> None:
    with wrapper(c):
        write(c, 1)
        with suppress(Failure), wrapper(c):
            write(c, 2)
            raise Failure
        with wrapper(c):
            write(c, 3)
    with suppress(Failure), wrapper(c):
        write(c, 4)
        raise Failure


@for_psycopg
def context_manager(db: Driver) -> None:
    use_wrapper(db.connect(), wrapped)


@for_psycopg
def context_manager_in_context_manager(db: Driver) -> None:
    @contextmanager
    def outer(c: Any) -> Generator[None]:
        with wrapped(c):
            yield

    use_wrapper(db.connect(), outer)


@for_psycopg
def context_manager_in_exit_stack(db: Driver) -> None:
    def stacked(c: Any) -> ExitStack:
        (stack := ExitStack()).enter_context(wrapped(c))
        return stack

    use_wrapper(db.connect(), stacked)


@for_psycopg
def exit_stack_in_context_manager(db: Driver) -> None:
    @contextmanager
    def outer(c: Any) -> Generator[None]:
        with ExitStack() as stack:
            stack.enter_context(block(c))
            yield

    use_wrapper(db.connect(), outer)


@for_psycopg
def context_manager_in_class(db: Driver) -> None:
    class UnitOfWork:
        def __init__(self, c: Any) -> None:
            self._inner = wrapped(c)

        def __enter__(self) -> None:
            self._inner.__enter__()

        def __exit__(self, *exception: Any) -> bool | None:
            return self._inner.__exit__(*exception)

    use_wrapper(db.connect(), UnitOfWork)


@for_both
def context_manager_as_decorator(db: Driver) -> None:
    wrapped(c := db.connect())(write)(c, 1)


@for_both
def context_manager_in_closed_writer(db: Driver) -> None:
    def stream() -> Generator[None]:
        with wrapped(c):
            write(c, 1)
            yield

    c = db.connect()
    next(stream())
    with block(c):
        write(c, 9)


@for_psycopg
async def async_context_manager(db: Driver) -> None:
    @asynccontextmanager
    async def wrapper() -> AsyncGenerator[None]:
        async with c.transaction():
            yield

    c = await db.connect_async()
    async with wrapper():
        await write(c, 1)
        with suppress(Failure):
            async with AsyncExitStack() as stack:
                await stack.enter_async_context(wrapper())
                await write(c, 2)
                raise Failure
        async with wrapper():
            await asyncio.create_task(write(c, 3))


@for_psycopg
async def mock_of_async_connection(db: Driver) -> None:
    async with mock.AsyncMock(spec=db.module.AsyncConnection):
        pass


# Tasks and threads that share a connection.


async def run_two_tasks(c: Any, *, endings: list[int], failing: int = 0) -> None:
    """Begin a block in the tasks 10 and 20, and then end the blocks in the given order."""

    async def work(value: int, has_begun: asyncio.Event, may_end: asyncio.Event) -> None:
        with suppress(Failure):
            async with c.transaction():
                await write(c, value)
                has_begun.set()
                await may_end.wait()
                await write(c, value + 1)
                if value == failing:
                    raise Failure

    tasks, gates = {}, {10: asyncio.Event(), 20: asyncio.Event()}
    for value, gate in gates.items():
        tasks[value] = asyncio.create_task(work(value, has_begun := asyncio.Event(), gate))
        await has_begun.wait()
    for value in endings:
        gates[value].set()
        await asyncio.wait([tasks[value]])
    await asyncio.gather(*tasks.values())


@for_psycopg
async def tasks_overlap(db: Driver) -> None:
    await run_two_tasks(await db.connect_async(), endings=[10, 20])


@for_psycopg
async def tasks_overlap_and_second_fails(db: Driver) -> None:
    await run_two_tasks(await db.connect_async(), endings=[10, 20], failing=20)


@for_psycopg
async def tasks_nest_and_first_fails(db: Driver) -> None:
    await run_two_tasks(await db.connect_async(), endings=[20, 10], failing=10)


@for_psycopg
async def tasks_share_block(db: Driver) -> None:
    c = await db.connect_async()
    async with c.transaction():
        await asyncio.gather(*(write(c, value) for value in range(3)))


@for_sqlite3
def other_thread_is_rejected_in_own_block(db: Driver) -> None:
    def intrude() -> None:
        with suppress(db.module.ProgrammingError), c:
            write(c, 9)

    with db.connect(autocommit=False) as c:
        write(c, 1)
        in_thread(intrude)
        write(c, 2)
