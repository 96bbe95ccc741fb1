"""Blocking connections with threads, Ctrl-C and garbage collection."""

import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from raftsql_common.frames import Begin
from raftsql_driver import errors
from raftsql_driver.connection.blocking import Connection, connect, run
from raftsql_driver.steps import Pause, Steps
from tests.driver.fake import FakeServer


def test_rejects_second_thread_in_transaction(table: Connection) -> None:
    table.execute("INSERT INTO t(b) VALUES('x')")
    seen: list[BaseException] = []

    def other() -> None:
        try:
            table.execute("SELECT 1")
        except errors.ProgrammingError as error:
            seen.append(error)

    thread = threading.Thread(target=other)
    thread.start()
    thread.join()
    assert "another thread" in str(seen[0])


def run_in_thread(work: Callable[[], Any]) -> Any:
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(work).result()


def test_pipeline_rejects_write_from_another_thread(table: Connection) -> None:
    table.autocommit = True
    insert = partial(table.execute, "INSERT INTO t(b) VALUES('x')")
    with table.pipeline(), pytest.raises(errors.ProgrammingError, match="another thread"):
        run_in_thread(insert)
    assert run_in_thread(insert).rowcount == 1


def test_pipeline_does_not_join_transaction_of_another_thread(table: Connection) -> None:
    with table.transaction():
        table.execute("INSERT INTO t(b) VALUES('x')")
        with pytest.raises(errors.ProgrammingError, match="another thread"):
            run_in_thread(table.pipeline().__enter__)
    assert table.execute("SELECT b FROM t").fetchall() == [("x",)]


def test_executemany_does_not_join_transaction_of_another_thread(
    server: FakeServer, table: Connection
) -> None:
    """executemany() keeps autocommitting if another thread begins a transaction midway."""
    table.autocommit = True

    def rows() -> Iterator[tuple[int]]:
        for number in range(1_200):
            if number == 600:
                run_in_thread(
                    lambda: table._run(
                        table._transactions.begin(Begin.DEFERRED, table._state.deadline(None))
                    )
                )
            yield (number,)

    table.executemany("INSERT INTO t(b) VALUES(?)", rows())
    assert table.in_transaction
    assert server.query("SELECT count(*) FROM t") == [(1_200,)]


def test_threads_share_transaction_without_check_same_thread(server: FakeServer) -> None:
    connection = connect(server.url, check_same_thread=False)
    connection.execute("CREATE TABLE t(a)")

    def work() -> None:
        for _ in range(10):
            connection.execute("INSERT INTO t VALUES(1)")

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    connection.commit()
    assert server.query("SELECT count(*) FROM t") == [(40,)]
    connection.close()


def test_executemany_input_can_read_from_same_connection(server: FakeServer) -> None:
    connection = connect(server.url, check_same_thread=False, timeout=5)
    connection.execute("CREATE TABLE t(a)")
    connection.executemany("INSERT INTO t VALUES(?)", [(number,) for number in range(2_000)])
    connection.execute("CREATE TABLE copy(a)")
    rows = connection.execute("SELECT a FROM t")

    def copy() -> None:
        connection.executemany("INSERT INTO copy VALUES(?)", rows)
        connection.commit()

    thread = threading.Thread(target=copy, daemon=True)  # A deadlock must not hang the test.
    thread.start()
    thread.join(10)
    assert not thread.is_alive()
    assert server.query("SELECT count(DISTINCT a) FROM copy") == [(2_000,)]
    connection.close()


def test_threads_share_connection_and_stream_in_autocommit(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True)
    connection.execute("CREATE TABLE t(a)")

    def work() -> None:
        for _ in range(25):
            connection.execute("INSERT INTO t VALUES(1)")

    threads = [threading.Thread(target=work) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert server.query("SELECT count(*) FROM t") == [(200,)]
    assert server.connections == 1
    connection.close()


def test_timeout_cancels_request(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True)
    server.faults.slow_s = 5.0
    with pytest.raises(errors.TimedOut):
        connection.execute("SELECT 1", timeout=0.2)
    server.faults.slow_s = 0.0
    connection.execute("SELECT 1")
    assert server.seen["Cancel"] == 1
    connection.close()


def test_interrupt_cancels_request_and_keeps_connection_usable(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True)
    server.faults.slow_s = 5.0
    signal.signal(signal.SIGALRM, _interrupt)
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    with pytest.raises(KeyboardInterrupt):
        connection.execute("SELECT 1")
    server.faults.slow_s = 0.0
    assert connection.execute("SELECT 2").fetchone() == (2,)
    assert server.seen["Cancel"] == 1
    connection.close()


class _InterruptedBetween:
    """A generator wrapper that simulates an interrupt in the calling code, just after the first
    step."""

    def __init__(self, steps: Any) -> None:
        self._steps = steps
        self.throw = steps.throw

    def __getattr__(self, name: str) -> Any:
        return getattr(self._steps, name)

    def send(self, value: Any) -> Any:
        self._steps.send(value)
        raise KeyboardInterrupt


def test_interrupt_between_steps_is_thrown_into_generator(
    connection: Connection,
) -> None:
    events: list[str] = []

    def steps() -> Steps[None]:
        try:
            yield Pause(0)
        except KeyboardInterrupt:
            events.append("told")
            yield Pause(0)
            events.append("cleanup step ran")
            raise

    interrupted: Any = _InterruptedBetween(steps())
    with pytest.raises(KeyboardInterrupt):
        run(connection._cluster, interrupted)
    assert events == ["told", "cleanup step ran"]


def _interrupt(*_: object) -> None:
    raise KeyboardInterrupt


def test_garbage_collected_connection_rolls_back(server: FakeServer) -> None:
    connection = connect(server.url, isolation_level="SERIALIZABLE")
    connection.execute("CREATE TABLE t(a)")
    del connection
    other = connect(server.url)
    with pytest.raises(errors.OperationalError, match="no such table"):
        other.execute("SELECT * FROM t")
    other.close()


def test_close_from_another_thread_leaves_no_transaction(server: FakeServer) -> None:
    connection = connect(server.url, isolation_level="SERIALIZABLE")
    thread = threading.Thread(target=connection.execute, args=("CREATE TABLE t(a)",))
    thread.start()
    thread.join()
    connection.close()
    other = connect(server.url, autocommit=True)
    assert other.execute("SELECT count(*) FROM sqlite_schema").fetchone() == (0,)
    other.close()


def test_close_during_first_statement_releases_write_lock(
    server: FakeServer, table: Connection
) -> None:
    table.execute("INSERT INTO t(b) VALUES('x')")
    waiting = connect(server.url)
    failures: list[BaseException] = []

    def insert() -> None:
        try:
            waiting.execute("INSERT INTO t(b) VALUES('y')")
        except errors.TransactionLost as error:
            failures.append(error)

    run_count = server.seen["Run"]
    thread = threading.Thread(target=insert)
    thread.start()
    while server.seen["Run"] == run_count:
        assert thread.is_alive()
    waiting.close()
    table.commit()
    thread.join()
    assert "connection was closed" in str(failures[0])
    assert server.query("SELECT b FROM t") == [("x",)]  # This query waits for the write lock.


def test_cursor_can_be_read_and_closed_during_transaction_of_another_thread(
    server: FakeServer,
) -> None:
    """The cursor's statement has already succeeded, so an error from close() would wrongly suggest
    a failure.
    """
    connection = connect(server.url, autocommit=True)
    connection.execute("CREATE TABLE t(a)")
    connection.executemany("INSERT INTO t VALUES(?)", [(number,) for number in range(2_500)])
    cursor = connection.execute("SELECT a FROM t")
    thread = threading.Thread(target=connection.execute, args=("BEGIN IMMEDIATE",))
    thread.start()
    thread.join()
    assert len(cursor.fetchall()) == 2_500
    cursor.close()
    connection.close()


def test_failed_connection_is_collected_without_warnings(server: FakeServer) -> None:
    half = Connection.__new__(Connection)
    with pytest.raises(TypeError):
        half.__init__(server.url, url=server.url)  # type: ignore[misc]
    half.__del__()
