"""A signal handler raises at each point of Django's `atomic()`."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

pytest.importorskip("django")

from raftsql_driver.django.transactions import ManagedTransactions
from tests.django.conftest import connect_databases
from tests.driver.fake import FakeServer
from tests.driver.interrupts.rows import take_rows
from tests.support.interrupts import IGNORE_LEFTOVERS, Failure, Interrupt, Point, sweep

from django.db import OperationalError, ProgrammingError, connections, transaction  # isort: skip

pytestmark = [pytest.mark.slow, IGNORE_LEFTOVERS]


@pytest.fixture
def server() -> Iterator[FakeServer]:
    server = FakeServer(1).start()
    server.query("CREATE TABLE t(a)")
    connect_databases(server.url)
    yield server
    connections.close_all()
    server.stop()


def insert(value: str) -> None:
    with connections["default"].cursor() as cursor:
        cursor.execute("INSERT INTO t VALUES(%s)", [value])


@pytest.mark.parametrize("fails", [False, True], ids=["succeeds", "fails"])
def test_atomic_ends(server: FakeServer, fails: bool) -> None:
    def view(point: Point) -> None:
        with transaction.atomic():
            point.pause()
            insert("block")
            transaction.on_commit(lambda: hooks.append(point))
            point.resume()
            if fails:
                raise Failure

    hooks: list[Point] = []
    for point in sweep():
        database = connections["default"]
        database.ensure_connection()
        point.run(view, point)
        if database.in_atomic_block:  # Django's own `__exit__` has not started.
            database.close()
            del connections["default"]
        with transaction.atomic():
            insert("next")
        *rows, last = take_rows(server)
        assert last == "next", point
        assert rows in ([[]] if fails else [["block"]] if not point.error else [[], ["block"]])
        assert rows or point not in hooks, point


def test_outer_block_is_lost_if_rollback_to_savepoint_is_interrupted(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: Any) -> None:
        raise Interrupt

    def view() -> None:
        with transaction.atomic():
            insert("outer")
            with suppress(Interrupt), transaction.atomic():
                insert("nested")
                monkeypatch.setattr(ManagedTransactions, "savepoint", interrupt)
                raise Failure

    with pytest.raises(OperationalError):
        view()
    with transaction.atomic():
        insert("next")
    assert take_rows(server) == ["next"]


def test_connection_that_was_closed_in_block_is_replaced(server: FakeServer) -> None:
    database = connections["default"]
    with pytest.raises(ProgrammingError), transaction.atomic():
        database.connection.close()
    database.close_if_unusable_or_obsolete()
    insert("next")
    assert take_rows(server) == ["next"]


@pytest.mark.parametrize("fails", [False, True], ids=["succeeds", "fails"])
def test_handler_that_uses_connection_does_not_change_outcome(
    server: FakeServer, fails: bool
) -> None:
    def view(point: Point) -> None:
        with transaction.atomic():
            point.pause()
            insert("block")
            point.resume()
            if fails:
                raise Failure

    for point in sweep(connections["default"].ensure_connection):
        point.run(view, point)
        assert take_rows(server) == ([] if fails else ["block"]), point


def test_transaction_outside_atomic_is_left_alone(server: FakeServer) -> None:
    database = connections["default"]
    database.set_autocommit(False, force_begin_transaction_with_broken_autocommit=True)
    insert("a")
    database.rollback()
    database.set_autocommit(True)
    assert take_rows(server) == []


def test_hook_does_not_run_if_commit_is_interrupted_after_failed_hook(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt() -> None:
        raise Interrupt

    with pytest.raises(Interrupt), transaction.atomic():
        transaction.on_commit(interrupt)
    hooks = []
    monkeypatch.setattr(connections["default"], "_commit", interrupt)
    with suppress(Interrupt), transaction.atomic():
        insert("a")
        transaction.on_commit(lambda: hooks.append("ran"))
    assert (take_rows(server), hooks) == ([], [])
