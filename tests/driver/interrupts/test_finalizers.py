"""A finalizer never waits, whichever thread holds the driver's locks."""

import gc
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from raftsql_driver import errors
from raftsql_driver.connection.blocking import connect
from raftsql_driver.network.transport import Stream
from raftsql_driver.pool import ConnectionPool
from tests.driver.fake import FakeServer
from tests.driver.interrupts.rows import INSERT, take_rows
from tests.support.interrupts import sweep
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until


def finishes_while_held(lock: Any, finalize: Callable[[], Any]) -> bool:
    thread = threading.Thread(target=finalize, daemon=True)
    with lock:
        thread.start()
        thread.join(WAIT_TIMEOUT_SECONDS)
        return not thread.is_alive()


def write_in_generator(block: Any, connection: Any = None) -> Iterator[None]:
    with block as entered:
        (connection or entered).execute(INSERT, ["generator"])
        yield


@pytest.mark.parametrize("holder", ["cluster", "stream"])
def test_connection_is_finalized_while_lock_is_held(server: FakeServer, holder: str) -> None:
    abandoned = [connect(server.url)]
    abandoned[0].execute(INSERT, ["a"])
    cluster = abandoned[0]._cluster
    (stream,) = cluster.streams.values()
    lock = cluster._lock if holder == "cluster" else stream._lock
    assert finishes_while_held(lock, abandoned.clear)
    assert take_rows(server) == []
    wait_until(lambda: cluster._users == 0, "the connection to close")


def test_finalizer_closes_connection_while_another_thread_connects(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection, drain = connect(server.url), Stream.drain
    (stream,) = connection._cluster.streams.values()
    is_draining = threading.Event()
    monkeypatch.setattr(Stream, "drain", lambda stream: (is_draining.set(), drain(stream)))
    other = threading.Thread(target=lambda: connect(server.url).close(), daemon=True)

    def finalize_under_lock() -> None:
        with stream._lock:
            other.start()
            is_draining.wait()
            connection.close()

    assert finishes_while_held(threading.Lock(), finalize_under_lock)
    other.join()


@pytest.mark.e2e
def test_program_exits_while_daemon_thread_holds_lock(server: FakeServer) -> None:
    program = """if True:
        import sys, threading, raftsql
        connection = raftsql.connect(sys.argv[1])
        thread = threading.Thread(target=connection._cluster._lock.acquire, daemon=True)
        thread.start()
        thread.join()
    """
    command = [sys.executable, "-c", program, server.url]
    done = subprocess.run(command, capture_output=True, timeout=WAIT_TIMEOUT_SECONDS, check=True)
    assert done.stderr == b""


def test_closed_generator_waits_for_neither_pool_nor_node(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ConnectionPool(server.url, max_size=1) as pool:
        generator = write_in_generator(pool.connection())
        next(generator)
        with monkeypatch.context() as patch:
            patch.delattr(Stream, "request")
            assert finishes_while_held(pool._lock, generator.close)
        assert take_rows(server) == []
        pool.putconn(pool.getconn())


def test_collected_generator_loses_transaction_instead_of_waiting(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(connect(server.url)) as connection:
        connection.execute(INSERT, ["outer"])
        cycle: list[Any] = [write_in_generator(connection.transaction(), connection)]
        cycle.append(cycle)
        next(cycle[0])
        with monkeypatch.context() as patch:
            patch.delattr(Stream, "request")
            del cycle
            gc.collect()
        with pytest.raises(errors.TransactionLost):
            connection.commit()


def test_dropped_pool_connection_is_closed_without_collector(server: FakeServer) -> None:
    with ConnectionPool(server.url) as pool:
        connection = pool.getconn()
        connection.execute(INSERT, ["a"])
        state = connection._state
        del connection
        assert state.closed
        assert take_rows(server) == []


@pytest.mark.slow
def test_generator_returns_connection_at_any_point_in_pool(server: FakeServer) -> None:
    with ConnectionPool(server.url, max_size=2, timeout=0) as pool:
        abandoned: list[Iterator[None]] = []
        for point in sweep(abandoned.clear):
            abandoned.append(write_in_generator(pool.connection()))
            next(abandoned[0])
            point.run(lambda: pool.putconn(pool.getconn()))
            abandoned.clear()
            with pool.connection(), pool.connection(), pytest.raises(errors.PoolTimeout):
                pool.getconn()
