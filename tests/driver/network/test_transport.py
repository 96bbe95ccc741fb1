"""Blocking streams, where one calling thread reads responses for all threads.

The tests also cover cleanup after Ctrl-C, fork() and interpreter exit.
"""

import _thread
import math
import os
import signal
import socket
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from raftsql_common.frames import PROTOCOL, Leader, Validate, Welcome, encode_message
from raftsql_driver.connection.blocking import connect
from raftsql_driver.conninfo import parse
from raftsql_driver.errors import InterfaceError, Unavailable
from raftsql_driver.failover.retries import next_id
from raftsql_driver.network import cluster as raftsql_driver_cluster
from raftsql_driver.network import race, transport
from raftsql_driver.network.protocol import Handshake, SharedCredentials
from raftsql_driver.network.transport import ThreadTicket
from raftsql_driver.steps import Lost, Pause
from tests.driver.fake import FakeServer


def script(server: FakeServer, text: str, *, code: int = 0) -> str:
    """Run Python code in a subprocess that connects to the server."""
    program = "import os, sys, raftsql\nurl = sys.argv[1]\n" + textwrap.dedent(text)
    command = [sys.executable, "-X", "faulthandler", "-c", program, server.url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    assert done.stderr == ""
    return done.stdout


@pytest.mark.e2e
def test_driver_starts_no_threads(server: FakeServer) -> None:
    out = script(
        server,
        """
        import threading
        connection = raftsql.connect(url, autocommit=True)
        connection.execute("CREATE TABLE t(a)")
        connection.execute("INSERT INTO t VALUES(1)")
        print(threading.active_count(), len(os.listdir("/proc/self/task")))
        """,
    )
    assert out == "1 1\n"


def test_handles_interrupt_just_before_thread_blocks(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True)
    server.faults.slow_s = 60.0
    # The interrupt sets a flag but does not wake a blocked thread.
    threading.Timer(0.1, _thread.interrupt_main).start()
    started = time.monotonic()
    with pytest.raises(KeyboardInterrupt):
        connection.execute("SELECT 1")
    assert time.monotonic() - started < 30.0
    connection.close()


def test_pause_ends_when_leader_is_announced(server: FakeServer) -> None:
    with connect(server.url) as connection:
        cluster = connection._cluster
        pausing = threading.Thread(target=cluster.pause, args=(Pause(600),))
        pausing.start()
        server.announce(Leader("elsewhere:1", {7: "elsewhere:1"}))
        pausing.join(10)
        assert not pausing.is_alive()


def test_reader_thread_hands_over_to_next_waiter(server: FakeServer) -> None:
    """When the thread that is reading the socket gets its own response, a waiting thread must take
    over reading.
    """
    connection = connect(server.url, autocommit=True)
    connection.execute("CREATE TABLE t(a)")
    holder = connect(server.url)
    holder.execute("INSERT INTO t VALUES(0)")
    run_count = server.seen["Run"]
    with ThreadPoolExecutor(8) as threads:
        waiting = [
            threads.submit(connection.execute, "INSERT INTO t VALUES(?)", (number,))
            for number in range(1, 9)
        ]
        while server.seen["Run"] < run_count + 8:
            assert not any(item.done() for item in waiting)
        holder.commit()
        for item in waiting:
            item.result(10)
    assert server.connections == 1
    holder.close()
    connection.close()


def test_thread_does_not_consume_response_of_thread_blocked_on_socket(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Polling doesn't consume a response while another thread is blocked on the socket.

    If polling consumed the response, the kernel would never wake the blocked thread.
    """
    for limit in ("IDLE_S", "SILENCE_S"):  # A probe would add a response.
        monkeypatch.setattr(transport, limit, math.inf)
    connection = connect(server.url, autocommit=True)
    (stream,) = connection._cluster.streams.values()
    readers = []
    dispatch = stream.dispatch
    stream.dispatch = lambda message: readers.append(threading.get_ident()) or dispatch(message)  # type: ignore
    may_respond = threading.Event()
    server._loop.call_soon_threadsafe(may_respond.wait, 10)
    query_thread = threading.Thread(target=connection.execute, args=("SELECT 1",))
    query_thread.start()
    while not stream.has_reader:
        assert query_thread.is_alive()
    may_respond.set()
    while not readers:
        stream.poll()
    query_thread.join(10)
    assert readers == [query_thread.ident]
    connection.close()


def test_expects_new_request_from_each_woken_thread(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True)
    (stream,) = connection._cluster.streams.values()
    tickets = [ThreadTicket() for _ in range(16)]
    for ticket in tickets:
        stream.enqueue(Validate(next_id(), "SELECT 1"), ticket)
        stream._sleepers[ticket] = None

    expected = 0
    while not all(ticket.done() for ticket in tickets):
        stream._expected = 0
        stream.poll()
        expected += stream._expected

    assert expected == 16
    connection.close()


def test_threads_woken_together_batch_next_requests(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    # No limit may end the batch early or add a probe, however late a thread is scheduled.
    for limit in ("MAX_IDLE_YIELDS", "WAIT_SLICE_S", "IDLE_S", "SILENCE_S"):
        monkeypatch.setattr(transport, limit, math.inf)
    connection = connect(server.url, autocommit=True)
    connection.execute("SELECT 1")
    (stream,) = connection._cluster.streams.values()
    messages = []
    original = stream.next_message
    stream.next_message = lambda: messages.append(len(stream._waiting)) or original()  # type: ignore
    stream._expected = 16

    with ThreadPoolExecutor(16) as threads:
        list(threads.map(connection.execute, ["SELECT 1"] * 16))

    assert messages == [16]
    connection.close()


@pytest.mark.slow
def test_sends_large_value_while_other_threads_query(server: FakeServer) -> None:
    """A 24 MB value makes a round trip while other threads run queries.

    The value is larger than every flow-control window and buffer, in both directions.
    """
    connection = connect(server.url, autocommit=True)
    value = os.urandom(1 << 20) * 24
    with ThreadPoolExecutor(4) as threads:
        large = threads.submit(lambda: connection.execute("SELECT ?", (value,)).fetchone())
        small = [threads.submit(connection.execute, "SELECT 1") for _ in range(50)]
        assert large.result(30) == (value,)
        assert all(item.result(30).fetchone() == (1,) for item in small)
    connection.close()


@contextmanager
def signal_after(handler: Any, seconds: float) -> Iterator[None]:
    """Run a signal handler after `seconds`."""
    before = signal.signal(signal.SIGALRM, handler)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


@pytest.mark.slow
def test_signal_handler_can_query_while_thread_waits(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True)
    seen = []
    server.faults.slow_s = 0.4
    with signal_after(lambda *_: seen.append(connection.execute("SELECT 2").fetchone()), 0.2):
        assert connection.execute("SELECT 1").fetchone() == (1,)
    assert seen == [(2,)]
    connection.close()


def test_reentrant_call_during_message_can_only_roll_back(server: FakeServer) -> None:
    """The garbage collector can run a finalizer while the driver is handling a message.

    A call that waited for a response at that point would deadlock.
    """
    connection = connect(server.url, isolation_level="SERIALIZABLE", check_same_thread=False)
    connection.execute("CREATE TABLE t(a)")
    forgotten = [connect(server.url, isolation_level="SERIALIZABLE")]
    other = connect(server.url, autocommit=True)
    (stream,) = other._cluster.streams.values()
    raised: list[str] = []

    def interrupt(_: Leader) -> None:
        connection.rollback()
        forgotten.clear()
        try:
            other.execute("SELECT 1")
        except InterfaceError as error:
            raised.append(str(error))

    stream.on_leader = interrupt
    server.announce(Leader("", {}))
    while not raised:
        other.execute("SELECT 1")
    assert "finalizer" in raised[0]
    assert server.query("SELECT count(*) FROM sqlite_schema") == [(0,)]
    connection.close()
    other.close()


def test_rows_collected_during_message_are_released(
    server: FakeServer,
) -> None:
    connection = connect(server.url, autocommit=True)
    many = (
        "WITH RECURSIVE n AS (SELECT 1 AS i UNION ALL SELECT 2 FROM n LIMIT 9000) SELECT i FROM n"
    )
    forgotten = [connection.execute(many)]
    forgotten[0].fetchmany(1500)  # The prefetched page arrives with the next response.
    while not forgotten[0]._remaining.prefetched.ticket.done():  # type: ignore[union-attr]
        connection.execute("SELECT 1")
    (stream,) = connection._cluster.streams.values()
    stream.on_leader = lambda _: forgotten.clear()
    server.announce(Leader("", {}))
    while forgotten:
        connection.execute("SELECT 1")
    connection.execute("SELECT 1")
    assert server.seen["Release"] == 1
    connection.close()


def test_recovers_from_node_failure_while_idle(server: FakeServer) -> None:
    connection = connect(server.url)
    connection.execute("CREATE TABLE t(a)")
    (stream,) = connection._cluster.streams.values()
    server.break_streams()
    stream.last_response_at -= 60.0
    connection.execute("INSERT INTO t VALUES(1)")
    connection.commit()
    assert stream.closed
    assert server.query("SELECT * FROM t") == [(1,)]
    connection.close()


def test_interrupt_during_stream_close_keeps_node_usable(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True, timeout=3)
    (stream,) = connection._cluster.streams.values()
    forget = stream.on_close

    def interrupted(_: object) -> None:
        stream.on_close = forget
        raise KeyboardInterrupt

    stream.on_close = interrupted
    server.break_streams()
    with pytest.raises(KeyboardInterrupt):
        connection.execute("SELECT 1")
    assert connection.execute("SELECT 1").fetchone() == (1,)
    connection.close()


def test_reports_unrelated_grpc_server(unused_tcp_port: int) -> None:
    import grpc

    other = grpc.server(ThreadPoolExecutor(1))
    other.add_insecure_port(f"127.0.0.1:{unused_tcp_port}")
    other.start()
    with pytest.raises(Unavailable, match="not a raftsql node"):
        connect(f"127.0.0.1:{unused_tcp_port}")
    other.stop(0)


def test_threads_share_one_stream(server: FakeServer) -> None:
    connections = [connect(server.url) for _ in range(5)]
    assert server.connections == 1
    for connection in connections:
        connection.close()


@pytest.mark.e2e
def test_forked_child_opens_own_streams(server: FakeServer) -> None:
    out = script(
        server,
        """
        parent = raftsql.connect(url, autocommit=True)
        parent.execute("CREATE TABLE t(a)")
        children = []
        for number in range(5):
            child = os.fork()
            if child == 0:
                parent.execute("INSERT INTO t VALUES(?)", (number,))
                fresh = raftsql.connect(url, autocommit=True)
                fresh.execute("INSERT INTO t VALUES(?)", (number,))
                os._exit(0)
            children.append(child)
            parent.execute("INSERT INTO t VALUES(?)", (number,))
        assert all(os.waitpid(child, 0)[1] == 0 for child in children)
        print(parent.execute("SELECT count(*) FROM t").fetchone())
        """,
    )
    assert out == "(15,)\n"


@pytest.mark.e2e
def test_forked_child_does_not_reuse_session_of_replaced_cluster(
    three: FakeServer,
) -> None:
    """Parent and child can both write after a fork, even if the cluster is marked as replaced.

    The mark is set when one node is replaced by a node of another cluster. Existing connections
    keep using the remaining nodes.
    """
    out = script(
        three,
        """
        old = raftsql.connect(url, autocommit=True, timeout=5)
        old.execute("CREATE TABLE t(a)")
        old._cluster.is_replaced = True
        raftsql.connect(url)
        if (child := os.fork()) == 0:
            old.execute("INSERT INTO t VALUES('child')")
            os._exit(0)
        os.waitpid(child, 0)
        old.execute("INSERT INTO t VALUES('parent')")
        print(old.execute("SELECT count(*) FROM t").fetchone())
        """,
    )
    assert out == "(2,)\n"


@pytest.mark.e2e
def test_transaction_stays_with_parent_after_fork(server: FakeServer) -> None:
    out = script(
        server,
        """
        connection = raftsql.connect(url, isolation_level="SERIALIZABLE")
        connection.execute("CREATE TABLE t(a)")
        child = os.fork()
        if child == 0:
            try:
                connection.commit()
            except raftsql.SerializationFailure as error:
                print(type(error).__name__, flush=True)
            connection.rollback()
            os._exit(0)
        os.waitpid(child, 0)
        connection.commit()
        print(connection.execute("SELECT count(*) FROM t").fetchone())
        """,
    )
    assert out == "TransactionLost\n(0,)\n"


@pytest.mark.e2e
def test_unsent_transaction_continues_in_both_processes_after_fork(server: FakeServer) -> None:
    out = script(
        server,
        """
        connection = raftsql.connect(url, timeout=5)
        connection.execute("CREATE TABLE t(a)")
        connection.execute("BEGIN")
        if child := os.fork():
            os.waitpid(child, 0)
        connection.execute("INSERT INTO t VALUES(1)")
        connection.commit()
        if not child:
            os._exit(0)
        print(connection.execute("SELECT count(*) FROM t").fetchone())
        """,
    )
    assert out == "(2,)\n"


@pytest.mark.e2e
def test_full_pool_is_reset_in_forked_child(server: FakeServer) -> None:
    out = script(
        server,
        """
        pool = raftsql.ConnectionPool(url, max_size=2, timeout=0.01)
        kept = pool.getconn()
        with pool.connection():
            child = os.fork()
            if child == 0:
                with pool.connection(), pool.connection():
                    try:
                        pool.getconn()
                    except raftsql.PoolTimeout:
                        print(pool, flush=True)
        print(pool, flush=True)
        if child == 0:
            os._exit(0)
        os.waitpid(child, 0)
        """,
    )
    in_use = sorted(line.split()[3] for line in out.splitlines())
    assert in_use == ["0", "1", "2"], (
        "expected one connection in the parent, and zero then two in the child"
    )


@pytest.mark.e2e
@pytest.mark.parametrize("end", ["connection.close()", "pass", "sys.exit(3)"])
def test_exits_silently_with_or_without_close(server: FakeServer, end: str) -> None:
    text = "connection = raftsql.connect(url)\nconnection.execute('SELECT 1')\n" + end
    script(server, text, code=3 if "exit" in end else 0)


@pytest.mark.e2e
def test_commit_in_atexit_handler_is_applied(server: FakeServer) -> None:
    script(
        server,
        """
        import atexit
        atexit.register(lambda: connection.commit())  # Registered first, so it runs last.
        connection = raftsql.connect(url, timeout=5)
        connection.execute("CREATE TABLE t(a)")
        """,
    )
    assert server.query("SELECT * FROM t") == []


@pytest.mark.e2e
def test_blocking_driver_does_not_import_grpc_asyncio_or_server(
    server: FakeServer,
) -> None:
    out = script(
        server,
        """
        assert raftsql.OperationalError and raftsql.paramstyle
        rooms = ("raft", "sql", "storage", "engine", "replica", "net", "server")
        heavy = {"grpc", "google.protobuf", "asyncio", "hpack", "ssl"}
        heavy |= {f"raftsql.{room}" for room in rooms}
        print(sorted(heavy & set(sys.modules)))
        raftsql.connect(url).execute("SELECT 1").fetchall()
        print(sorted(heavy & set(sys.modules)))
        """,
    )
    assert out == "[]\n[]\n"


@pytest.mark.e2e
def test_works_in_multiprocessing_child(server: FakeServer, tmp_path: Any) -> None:
    program = tmp_path / "program.py"
    program.write_text(
        textwrap.dedent(
            """
            import multiprocessing, sys, raftsql

            def work(number):
                with raftsql.connect(sys.argv[1]) as connection:
                    connection.execute("INSERT INTO t VALUES(?)", (number,))
                return number

            if __name__ == "__main__":
                connection = raftsql.connect(sys.argv[1], autocommit=True)
                connection.execute("CREATE TABLE t(a)")
                with multiprocessing.get_context("fork").Pool(3) as pool:
                    pool.map(work, range(12))
                print(connection.execute("SELECT count(*) FROM t").fetchone())
            """
        )
    )
    done = subprocess.run(
        [sys.executable, program, server.url],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.stdout, done.stderr) == ("(12,)\n", "")


def test_threads_wait_concurrently_for_unresponsive_node(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(raftsql_driver_cluster, "PATIENCE_S", 0.5)
    monkeypatch.setattr(race, "ATTEMPT_DELAY_S", 600.0)
    with socket.create_server(("127.0.0.1", 0)) as unresponsive, connect(server.url) as connection:
        node = f"127.0.0.1:{unresponsive.getsockname()[1]}"
        cluster = connection._cluster
        cluster.state.routes.nodes.append(node)
        barrier = threading.Barrier(4)

        def request(_: int) -> object:
            barrier.wait()
            return cluster.open(node, time.monotonic() + 20)

        with ThreadPoolExecutor(4) as threads:
            outcomes = list(threads.map(request, range(4)))
        assert all(isinstance(item, Lost) for item in outcomes)
        unresponsive.accept()[0].close()
        unresponsive.setblocking(False)
        with pytest.raises(BlockingIOError):
            unresponsive.accept()


def test_drain_detects_the_end_of_a_stream_after_a_notice() -> None:
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    handshake = Handshake("a:1", SharedCredentials(parse("a:1")))
    handshake.receive(encode_message([Welcome(PROTOCOL, 1, "c1", "", {}, "0.0")]))
    stream = transport.Stream("a:1", handshake, ours)
    with theirs:
        theirs.sendall(encode_message([Leader("b:1", {})]))
    stream.drain()
    assert stream.leader == "b:1"
    assert stream.closed
