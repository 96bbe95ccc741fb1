"""An `atomic()` block in a half-read generator never loses other code's writes silently."""

from collections.abc import Generator
from contextlib import nullcontext, suppress
from threading import Thread
from typing import Any

import pytest

pytest.importorskip("django")

from tests.django.conftest import connect_databases
from tests.django.test_signals import insert, server
from tests.driver.blocks.memory import URL
from tests.driver.blocks.model import Run, failures
from tests.driver.blocks.oracle import Scope
from tests.driver.fake import FakeServer
from tests.driver.interrupts.rows import take_rows

from django.db import Error, OperationalError, connections, transaction  # isort: skip

__all__ = ["server"]


def started(*, writes: bool = False) -> Generator[None]:
    def generate() -> Generator[None]:
        with transaction.atomic():
            if writes:
                insert("generator")
            yield

    next(generator := generate())
    return generator


def is_lost() -> Any:
    return pytest.raises(OperationalError, match="abandoned generator")


def check_only_next_block_is_stored(server: FakeServer) -> None:
    with transaction.atomic():
        insert("next")
    assert not connections["default"].in_atomic_block
    assert take_rows(server) == ["next"]


def test_break_from_nested_reader_keeps_writes_of_caller(server: FakeServer) -> None:
    with transaction.atomic():
        insert("a")
        generator = started()
        insert("b")
        generator.close()
        insert("c")
    assert take_rows(server) == ["a", "b", "c"]


def test_break_from_nested_writer_undoes_only_its_writes(server: FakeServer) -> None:
    with transaction.atomic():
        insert("a")
        started(writes=True).close()
    assert take_rows(server) == ["a"]


def test_break_from_nested_writer_does_not_undo_write_of_caller(server: FakeServer) -> None:
    with is_lost(), transaction.atomic():
        generator = started(writes=True)
        insert("a")
        generator.close()
    check_only_next_block_is_stored(server)


@pytest.mark.parametrize("writes", [False, True])
def test_block_inside_closed_generator_fails(server: FakeServer, writes: bool) -> None:
    generator = started(writes=writes)
    with is_lost(), transaction.atomic():
        insert("a")
        generator.close()
        insert("b")
    check_only_next_block_is_stored(server)


def test_block_takes_over_from_reader_that_finishes_inside_it(server: FakeServer) -> None:
    generator = started()
    with transaction.atomic():
        insert("a")
        list(generator)
        insert("b")
    assert take_rows(server) == ["a", "b"]


def test_block_that_generator_outlives_does_not_return_uncommitted(server: FakeServer) -> None:
    with is_lost(), transaction.atomic():
        insert("a")
        generator = started()
    generator.close()
    check_only_next_block_is_stored(server)


def test_next_query_reports_writes_that_were_lost_with_generator(server: FakeServer) -> None:
    generator = started()
    insert("a")
    generator.close()
    with is_lost():
        insert("b")
    check_only_next_block_is_stored(server)


@pytest.mark.parametrize("block", [nullcontext, transaction.atomic])
def test_generator_that_ends_in_another_thread_is_noticed(server: FakeServer, block: Any) -> None:
    def close_inside_block() -> None:
        with block():
            with suppress(transaction.TransactionManagementError):
                generator.close()
            found.append(connections["default"].in_atomic_block)
        connections.close_all()

    found: list[bool] = []
    generator = started(writes=True)
    (thread := Thread(target=close_inside_block)).start()
    thread.join()
    assert found == [block is transaction.atomic]
    with is_lost(), block():
        insert("a")
    check_only_next_block_is_stored(server)


class DjangoRun(Run):
    """A random program whose blocks are `atomic()`. This object stands for its connection."""

    modes = ("autocommit",)
    error_type = Error
    transaction = staticmethod(transaction.atomic)

    def execute(self, *arguments: Any) -> None:
        connections["default"].cursor().execute(*arguments)

    def finish_elsewhere(self, number: int) -> None:
        """Django would end a block of the other thread's connection, and return normally."""
        self.finish(number)

    def run(self) -> list[str]:
        connect_databases(URL)
        scope = Scope(self.history, [], None)
        self._load(None)(self, scope)
        self._generators.clear()
        for errors_allowed in self.caught(), nullcontext():
            with errors_allowed, scope.block("c.transaction()") as inner, transaction.atomic():
                inner.write(self)
        connections.close_all()
        return self.problems()


@pytest.mark.parametrize("count", [100, pytest.param(2_000, marks=pytest.mark.slow)])
def test_random_programs_store_what_returned_and_nothing_that_failed(count: int) -> None:
    if failure := next(failures(DjangoRun, range(count)), None):
        pytest.fail(failure)
