"""A signal handler raises at each point of a blocking connection's operations."""

import _sqlite3
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftsql_common.frames import Validate
from raftsql_common.platform import monotonic
from raftsql_driver import errors
from raftsql_driver.connection.blocking import Connection, connect
from raftsql_driver.failover.retries import next_id
from raftsql_driver.pool import ConnectionPool
from raftsql_driver.redirect import connection as redirected
from raftsql_driver.redirect import hook
from raftsql_driver.steps import Lost, Send, Wait
from tests.driver.fake import FakeServer
from tests.driver.interrupts.rows import INSERT, take_rows
from tests.support.interrupts import IGNORE_LEFTOVERS, Failure, Point, sweep
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

pytestmark = [pytest.mark.slow, IGNORE_LEFTOVERS]

FAILS = pytest.mark.parametrize("fails", [False, True], ids=["succeeds", "fails"])


class Subclass(hook._forwarding(_sqlite3.Connection)):
    """A program's subclass of `sqlite3.Connection`, defined after the redirect."""


def redirect(url: str, touch: Callable[[], None] = lambda: None, **options: Any) -> Any:
    return redirected.connect(redirected.RedirectTarget(url, touch=touch), "app.db", **options)


def itself(connection: Any) -> Any:
    return connection


BLOCKS = {
    "transaction": (connect, Connection.transaction),
    "connection": (connect, itself),
    "redirect": (redirect, itself),
    "redirect without autocommit": (partial(redirect, autocommit=False), itself),
    "redirect with a subclass": (partial(redirect, factory=Subclass), itself),
}


def write_in_block(point: Point, block: Any, connection: Any, fails: bool) -> None:
    with block(connection):
        point.pause()
        connection.execute(INSERT, ["block"])
        point.resume()
        if fails:
            raise Failure


AT_WITH = f"write_in_block:{write_in_block.__code__.co_firstlineno + 1} "
"""The place of the `with` statement, which is also where its `__exit__` returns to."""


def check_block(point: Point, rows: list[str], fails: bool) -> None:
    allowed = [[]] if fails else [["block"]] if point.error is None else [[], ["block"]]
    assert rows in allowed, point


def finishes_in_thread(work: Callable[[], Any]) -> bool:
    done = threading.Event()
    threading.Thread(target=lambda: (work(), done.set()), daemon=True).start()
    return done.wait(WAIT_TIMEOUT_SECONDS)


@FAILS
@pytest.mark.parametrize("name", BLOCKS)
def test_block_ends(server: FakeServer, name: str, fails: bool) -> None:
    open_connection, block = BLOCKS[name]
    with closing(open_connection(server.url)) as connection:
        for point in sweep():
            point.run(write_in_block, point, block, connection, fails)
            assert connection.in_transaction == (name == "redirect without autocommit"), point
            check_block(point, take_rows(server), fails)
            with block(connection):
                connection.execute(INSERT, ["next"])
                point.forget()  # The guard must not abort this block instead.
            assert take_rows(server) == ["next"], point


def test_statements_of_block_are_stored_together(server: FakeServer) -> None:
    def write() -> None:
        with connection.transaction("IMMEDIATE"):
            connection.execute(INSERT, ["a"])
            connection.execute("SELECT count(*) FROM t").fetchall()
            connection.execute(INSERT, ["b"])
        connection.execute(INSERT, ["c"])

    with closing(connect(server.url, autocommit=True)) as connection:
        for point in sweep(KeyboardInterrupt):
            point.run(write)
            assert not connection.in_transaction, point
            connection.execute(INSERT, ["next"])  # The node has now seen all earlier requests.
            rows = take_rows(server)
            assert rows == ["a", "b", "c", "next"] or (
                point.error is not None and rows in (["next"], ["a", "b", "next"])
            ), point


@FAILS
def test_outer_block_commits_no_nested_block_that_raised(server: FakeServer, fails: bool) -> None:
    lost = 0
    with closing(connect(server.url)) as connection:
        for point in sweep():
            try:
                with connection.transaction():
                    connection.execute(INSERT, ["outer"])
                    point.run(write_in_block, point, Connection.transaction, connection, fails)
                    was_lost = connection.transaction_lost
                    if was_lost:
                        with pytest.raises(errors.TransactionLost):
                            connection.execute("SELECT 1")
            except errors.TransactionLost:
                lost += 1
                assert take_rows(server) == [], point
            else:
                assert not was_lost, point
                # The signal can also arrive in the caller, just after the block has ended.
                is_stored = point.error is None or (not fails and point.place.startswith(AT_WITH))
                assert take_rows(server) == (["block", "outer"] if is_stored else ["outer"]), point
    assert lost


def test_pipeline_ends(server: FakeServer) -> None:
    with closing(connect(server.url, autocommit=True)) as connection:
        for point in sweep():
            point.run(write_in_block, point, Connection.pipeline, connection, False)
            connection.execute(INSERT, ["next"])
            *rows, last = take_rows(server)
            assert last == "next", point
            check_block(point, rows, fails=False)


def test_pipeline_drops_no_statement_silently(server: FakeServer) -> None:
    with closing(connect(server.url)) as connection:
        for point in sweep():
            expected = []
            with suppress(errors.TransactionLost):
                with connection.transaction(), connection.pipeline() as pipeline:
                    connection.execute(INSERT, ["a"])
                    point.run(pipeline.sync)
                    connection.execute(INSERT, ["b"])
                expected = ["a", "b"]
            assert take_rows(server) == expected, point


def test_interrupted_commit_is_not_sent_again(server: FakeServer) -> None:
    points = []
    with closing(connect(server.url, isolation_level="CONCURRENT")) as connection:
        for number, point in enumerate(sweep()):
            points.append(point)
            connection.execute(INSERT, [number])
            point.run(connection.commit)
            connection.commit()
    stored = Counter(take_rows(server))  # An interrupted commit may be applied during a later run.
    for number, point in enumerate(points):
        assert stored[number] in ([1] if point.error is None else [0, 1]), point


@pytest.mark.parametrize("query", ["SELECT 1", "SELECT random()"], ids=["same", "different"])
def test_part_of_replay_is_never_committed(server: FakeServer, query: str) -> None:
    def resume() -> None:
        with suppress(errors.TransactionLost):
            connection.execute("SELECT 2")

    with closing(connect(server.url)) as connection:
        for point in sweep():
            expected = []
            with suppress(errors.TransactionLost), connection.transaction("IMMEDIATE"):
                connection.execute(query).fetchall()
                connection.execute(INSERT, ["a"])
                (stream,) = connection._cluster.streams.values()
                stream.close()
                connection._cluster.connect()
                point.run(resume)
                connection.commit()
                expected = ["a"]
            assert take_rows(server) == expected, point
            assert point.place or bool(expected) == (query == "SELECT 1")


@pytest.mark.parametrize("method", [Connection.rollback, Connection.close])
def test_repeated_call_releases_write_lock(server: FakeServer, method: Any) -> None:
    for point in sweep():
        with closing(connect(server.url)) as connection:
            connection.execute(INSERT, ["a"])
            point.run(method, connection)
            method(connection)
            assert take_rows(server) == [], point


def test_redirect_never_commits_replacement_transaction(server: FakeServer) -> None:
    with closing(redirect(server.url)) as connection:
        for point in sweep():
            connection.execute(INSERT, ["lost"])
            connection._transactions.current.interrupted()
            connection.execute(INSERT, ["rest of the job"])
            point.run(connection.rollback)
            with suppress(errors.TransactionLost):
                connection.commit()
            assert take_rows(server) == [], point
            connection.rollback()


@FAILS
def test_pool_ends_block_and_keeps_its_slot(server: FakeServer, fails: bool) -> None:
    def borrow() -> None:
        with pool.connection() as connection:
            point.pause()
            connection.execute(INSERT, ["block"])
            point.resume()
            if fails:
                raise Failure

    with ConnectionPool(server.url, max_size=1, timeout=0) as pool:
        for point in sweep():
            point.run(borrow)
            check_block(point, take_rows(server), fails)
            with pool.connection(), pytest.raises(errors.PoolTimeout):
                pool.getconn()


def test_pool_keeps_slot_of_new_connection(server: FakeServer) -> None:
    for point in sweep():
        with ConnectionPool(server.url, max_size=1, timeout=0) as pool:
            point.run(pool.getconn)
            assert pool.get_stats()["pool_size"] == (point.error is None), point


def test_returned_slot_reaches_waiting_thread(server: FakeServer) -> None:
    with ConnectionPool(server.url, max_size=1, timeout=600) as pool:
        borrowed = [pool.getconn()]
        for point in sweep():
            connection = borrowed.pop()
            waiter = threading.Thread(target=lambda: borrowed.append(pool.getconn()), daemon=True)
            waiter.start()
            wait_until(lambda: pool.get_stats()["requests_waiting"], "the thread to wait")
            loan = connection._loan
            point.run(pool.putconn, connection)
            if connection._loan is loan:  # The signal came before the call.
                pool.putconn(connection)
            waiter.join(WAIT_TIMEOUT_SECONDS)
            assert borrowed, point
        pool.putconn(borrowed.pop())


def test_response_of_another_thread_is_not_lost(server: FakeServer) -> None:
    with closing(connect(server.url, autocommit=True)) as connection:
        cluster = connection._cluster
        for point in sweep():
            connection.execute("SELECT 1")
            ((node, stream),) = cluster.streams.items()
            frame = Validate(next_id(), "SELECT 2")
            ticket = cluster.send(Send(node, frame, stream.serial))
            point.run(connection.execute, "SELECT 1")
            if stream.closed:
                assert ticket.done(), point
            else:
                outcome = cluster.wait(Wait(ticket, frame, node, stream.serial, monotonic() + 20))
                assert not isinstance(outcome, Lost), point


def test_another_thread_can_use_connection(server: FakeServer) -> None:
    with closing(connect(server.url)) as connection:
        for point in sweep():
            point.run(connection.rollback)
            assert finishes_in_thread(connection.rollback), point


def test_another_thread_connects_after_last_connection_closes(server: FakeServer) -> None:
    for number, point in enumerate(sweep()):
        url = f"{server.url}?application_name={number}"  # It shares no streams with earlier ones.
        point.run(connect(url).close)
        assert finishes_in_thread(lambda url=url: connect(url).close()), point


def test_time_limit_is_no_network_error_in_handshake(server: FakeServer) -> None:
    with closing(connect(server.url, autocommit=True, timeout=20)) as connection:
        for point in sweep(TimeoutError):
            for stream in list(connection._cluster.streams.values()):
                stream.close()
            point.run(connection._cluster.connect)
            assert connection.execute("SELECT 1").fetchall() == [(1,)], point


def test_time_limit_is_no_network_error_in_statement(
    server: FakeServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    placeholder = tmp_path / "app.db"
    placeholder.touch()
    monkeypatch.setattr(hook, "_placeholders", {str(placeholder)})
    touch = partial(hook._touch, str(placeholder))
    with closing(redirect(server.url, touch, isolation_level=None)) as connection:
        for point in sweep(TimeoutError):
            connection.execute("SELECT 1")
            point.run(connection.execute, INSERT, ["a"])
