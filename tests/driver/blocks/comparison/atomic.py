"""Programs that use Django's `atomic()` in generators."""

import asyncio
import heapq
import unittest
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager, suppress
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.db import Error, connection, connections, transaction
from django.db.transaction import atomic
from django.http import HttpResponse, StreamingHttpResponse
from django.test import Client, TestCase, override_settings
from django.urls import path

from tests.driver.blocks.comparison.drivers import Outcome
from tests.driver.blocks.comparison.programs import THREE_ROWS, in_thread
from tests.support.interrupts import Failure

PROGRAMS: Final[dict[str, Callable[[], None]]] = {}


def program(function: Callable[[], None]) -> Callable[[], None]:
    return PROGRAMS.setdefault(function.__name__, function)


def run(name: str) -> Outcome:
    """Run a program on the default database, and empty the table `t(a)` again."""
    raises = False
    try:
        with override_settings(ROOT_URLCONF=__name__, MIDDLEWARE=[], ALLOWED_HOSTS=["*"]):
            PROGRAMS[name]()
    except Error:
        raises = True
    connection.close()
    del connections["default"]  # It may still be inside a block.
    return Outcome(raises, query("DELETE FROM t RETURNING a"))


def query(sql: str) -> list[int]:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return sorted(value for (value,) in cursor.fetchall())


def write(value: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO t VALUES(%s)", [value])


def rows(writes: Iterable[int] = ()) -> Generator[int]:
    with atomic():
        for value in writes:
            write(value)
        yield from query(THREE_ROWS)


def elsewhere(call: Callable[[], object]) -> None:
    def call_and_close() -> None:
        try:
            call()
        finally:
            connections.close_all()

    in_thread(call_and_close)


@program
def reader_is_closed_inside_next_block() -> None:
    next(found := rows())
    with atomic():
        write(-100)
        found.close()
        write(100)


@program
def reader_is_closed_in_other_thread() -> None:
    next(found := rows())
    with suppress(Exception):  # As in a finalizer.
        elsewhere(found.close)
    for value in range(3):
        with atomic():
            write(value)


@program
def writer_finishes_in_other_thread() -> None:
    next(found := rows([1]))
    elsewhere(lambda: list(found))


@program
def block_follows_writer_that_finishes_in_other_thread() -> None:
    writer_finishes_in_other_thread()
    with atomic():
        write(2)


@program
def consumer_uses_blocks_and_finishes() -> None:
    for value in rows([9]):
        with suppress(Failure), atomic():
            write(value)
            if value == 2:
                raise Failure


@program
def consumer_writes_and_breaks() -> None:
    for value in rows():
        write(value)
        break
    write(9)


@program
def consumer_writes_and_breaks_from_nested_reader() -> None:
    with atomic():
        consumer_writes_and_breaks()


@program
def consumer_breaks_from_nested_reader() -> None:
    with atomic():
        write(1)
        next(rows())
        write(2)


@program
def consumer_breaks_from_nested_writer() -> None:
    with atomic():
        write(1)
        next(rows([2]))


@program
def consumer_keeps_reader_beyond_block() -> None:
    with atomic():
        write(1)
        next(found := rows())
    found.close()
    write(2)


@program
def consumer_merges_readers() -> None:
    with atomic():
        for value in heapq.merge(rows(), rows()):
            write(value)


@program
def failed_job_is_skipped() -> None:
    def jobs() -> Generator[int]:
        for value in 10, 20, 30:
            with suppress(Failure), atomic():
                yield value
                write(value)
                if value == 20:
                    raise Failure

    for value in jobs():
        write(value + 1)


@program
def failed_nested_job_is_skipped() -> None:
    with atomic():
        failed_job_is_skipped()


@program
def context_manager_and_decorator() -> None:
    @contextmanager
    def wrapped() -> Generator[None]:
        with atomic():
            yield

    @atomic
    def recurse(value: int) -> None:
        write(value)
        if value == 3:
            raise Failure
        with suppress(Failure):
            recurse(value + 1)

    with wrapped():
        recurse(1)
        with suppress(Failure), wrapped():
            write(4)
            raise Failure


def use_nested_fixture(tear_down: Callable[[], None]) -> None:
    def fixture() -> Generator[None]:
        with suppress(Failure), atomic():
            yield
            tear_down()

    with atomic():
        write(1)
        for _ in fixture():
            write(2)


def fail() -> None:
    raise Failure


@program
def nested_fixture_calls_set_rollback() -> None:
    use_nested_fixture(lambda: transaction.set_rollback(True))


@program
def nested_fixture_raises() -> None:
    use_nested_fixture(fail)


@atomic
def store(_: Any) -> HttpResponse:
    write(9)
    return HttpResponse()


urlpatterns = [path("stream", lambda _: StreamingHttpResponse(rows([1]))), path("write", store)]


@program
def stream_is_read() -> None:
    Client().get("/stream").getvalue()
    Client().get("/write")


@program
def stream_is_disconnected() -> None:
    next(iter(response := Client().get("/stream")))
    response.close()
    Client().get("/write")


@program
def unit_tests() -> None:
    def stored() -> list[int]:
        return query("SELECT a FROM t")

    class Case(TestCase):
        @classmethod
        def setUpTestData(cls) -> None:
            write(1)

        def test_blocks(self) -> None:
            write(2)
            next(rows())
            self.enterContext(atomic())
            with self.captureOnCommitCallbacks(execute=True), suppress(Failure), atomic():
                write(3)
                fail()
            assert stored() == [1, 2]

        def test_stream(self) -> None:
            assert self.client.get("/stream").getvalue() == b"123"
            assert stored() == [1, 1]

        async def test_async(self) -> None:
            await sync_to_async(atomic(write))(4)
            assert await sync_to_async(stored)() == [1, 4]

    result = unittest.defaultTestLoader.loadTestsFromTestCase(Case).run(unittest.TestResult())
    assert (result.testsRun, result.errors, result.failures) == (3, [], [])


@program
def blocks_and_generator_in_sync_to_async() -> None:
    async def main() -> None:
        await asyncio.gather(*(sync_to_async(atomic(write))(value) for value in (1, 2)))
        found = rows([3])
        while await sync_to_async(lambda: next(found, None))():
            pass
        await sync_to_async(connections.close_all)()

    asyncio.run(main())
