"""The exit guard aborts only its own block."""

import gc
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, create_autospec

import pytest

from raftsql_driver import errors
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.connection.blocking import Connection, connect
from raftsql_driver.connection.guard import _Guard
from tests.driver.fake import FakeServer
from tests.driver.interrupts.rows import INSERT, take_rows


@pytest.fixture
def shared(server: FakeServer) -> Iterator[Connection]:
    with closing(connect(server.url, check_same_thread=False)) as connection:
        yield connection


def check_dropping_is_harmless(server: FakeServer, connection: Connection, kept: list[Any]) -> None:
    with connection:
        connection.execute(INSERT, ["a"])
        kept.clear()
        connection.execute(INSERT, ["b"])
    assert take_rows(server) == ["a", "b"]


def test_exit_of_with_statement_is_watched(server: FakeServer, shared: Connection) -> None:
    """This fails if Python stops using LOAD_SPECIAL to look up `__exit__`."""
    with shared:
        (block,) = shared._transactions.blocks
        (guard,) = [each for each in gc.get_referrers(block) if isinstance(each, _Guard)]
        assert guard.watch is not None


@pytest.mark.parametrize("mock", [AsyncMock, partial(create_autospec, instance=True)])
async def test_mock_works_in_async_with(mock: Any) -> None:
    connection = mock(spec=AsyncConnection)
    async with connection:
        pass
    connection.__aexit__.assert_awaited_once()


def test_stored_exit_is_not_watched(server: FakeServer, shared: Connection) -> None:
    kept = [shared.__exit__]
    with ExitStack() as stack:
        stack.enter_context(shared)
    check_dropping_is_harmless(server, shared, kept)


def test_exit_that_has_run_is_not_watched(server: FakeServer, shared: Connection) -> None:
    kept: list[Any] = []
    for name, arguments in [("__enter__", []), ("__exit__", [None] * 3)] * 2:
        (kept.append(getattr(shared, name)) or kept[-1])(*arguments)  # All on the same line.
    check_dropping_is_harmless(server, shared, kept)


def test_exit_of_another_thread_is_not_watched(server: FakeServer, shared: Connection) -> None:
    kept: list[Any] = []
    thread = threading.Thread(target=lambda: kept.append(shared.__exit__))
    thread.start()
    thread.join()
    shared.__enter__()
    check_dropping_is_harmless(server, shared, kept)


def test_reused_block_that_cannot_begin_does_not_hide_failure(
    server: FakeServer, shared: Connection
) -> None:
    with shared.transaction() as block:
        pass
    shared.execute(INSERT, ["a"])
    with suppress(errors.OperationalError), shared.pipeline():
        shared.execute("INSERT INTO missing VALUES(1)")
        with block:
            pytest.fail("the block has begun")
    with pytest.raises(errors.OperationalError):
        shared.commit()
    shared.rollback()
    assert take_rows(server) == []
