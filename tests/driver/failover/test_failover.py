"""The driver's behavior when nodes fail, responses are lost or leadership changes."""

import random
import socket
import threading
from collections.abc import Iterator

import pytest

from raftsql_common import frames as f
from raftsql_common.stored_types import ErrorCode
from raftsql_driver import errors
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.connection.blocking import Connection, connect
from tests.driver.fake import FakeServer
from tests.support.waiting import wait_until


@pytest.fixture
def counter(three: FakeServer) -> Iterator[Connection]:
    connection = connect(three.url, autocommit=True, timeout=10)
    connection.executescript("CREATE TABLE c(id INTEGER PRIMARY KEY, n); INSERT INTO c VALUES(1,0)")
    yield connection
    connection.close()


INCREMENT = "UPDATE c SET n = n + 1 WHERE id = 1"


def value(server: FakeServer) -> int:
    return int(server.query("SELECT n FROM c")[0][0])


@pytest.mark.parametrize("fault", ["break_before", "break_after"])
def test_write_is_applied_once_if_stream_breaks(
    three: FakeServer, counter: Connection, fault: str
) -> None:
    setattr(three.faults, fault, 2)
    assert counter.execute(INCREMENT).rowcount == 1
    assert value(three) == 1


def test_write_without_response_raises_outcome_unknown(
    three: FakeServer, counter: Connection
) -> None:
    three.faults.drop_responses = 1
    with pytest.raises(errors.OutcomeUnknown):
        counter.execute(INCREMENT, timeout=0.3)
    assert value(three) == 1
    counter.execute(INCREMENT)
    assert value(three) == 2


def test_write_rejected_by_all_nodes_has_known_outcome(
    three: FakeServer, counter: Connection
) -> None:
    three.faults.reject = [f.ErrorResponse(0, ErrorCode.NOT_LEADER, "no leader yet")] * 1000
    # In the rare case that the deadline passes during an attempt, the outcome is unknown.
    for _ in range(10):
        with pytest.raises((errors.Unavailable, errors.OutcomeUnknown)) as raised:
            counter.execute(INCREMENT, timeout=0.3)
        if raised.type is errors.Unavailable:
            break
    assert raised.type is errors.Unavailable
    assert "no leader yet" in str(raised.value)
    assert value(three) == 0


def test_write_follows_leader(three: FakeServer, counter: Connection) -> None:
    three.faults.follow = False
    three.leader = 3
    counter.execute(INCREMENT)
    assert value(three) == 1
    assert len(three.nodes[2].streams) == 1


def test_fails_over_from_killed_node(three: FakeServer, counter: Connection) -> None:
    three.leader = 2
    three.kill(1)
    counter.execute(INCREMENT)
    three.revive(1)
    three.leader = 1
    three.kill(2)
    counter.execute(INCREMENT)
    assert value(three) == 2


@pytest.mark.slow
def test_waits_for_single_node_to_restart(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True, timeout=10)
    connection.execute("CREATE TABLE t(a)")
    server.kill(1)
    timer = threading.Timer(0.5, server.revive, [1])
    timer.start()
    connection.execute("INSERT INTO t VALUES(1)")
    timer.join()
    assert server.query("SELECT a FROM t") == [(1,)]
    connection.close()


def test_expired_session_is_replaced(three: FakeServer, counter: Connection) -> None:
    counter.execute(INCREMENT)
    three.forget_sessions()
    counter.execute(INCREMENT)
    assert value(three) == 2


def test_broken_stream_rolls_back_transaction(three: FakeServer, counter: Connection) -> None:
    counter.execute("BEGIN")
    counter.execute(INCREMENT)
    three.break_streams()
    with pytest.raises(errors.TransactionLost):
        counter.execute(INCREMENT)
    with pytest.raises(errors.SerializationFailure, match="roll back first"):
        counter.execute("SELECT 1")
    with pytest.raises(errors.SerializationFailure, match="roll back first"):
        counter.execute("COMMIT")
    counter.rollback()
    assert value(three) == 0
    with counter.transaction():
        counter.execute(INCREMENT)
    assert value(three) == 1


def test_commit_is_applied_once_if_response_is_lost(three: FakeServer, counter: Connection) -> None:
    counter.execute("BEGIN")
    counter.execute(INCREMENT)
    three.faults.break_after = 1
    counter.execute("COMMIT")
    assert value(three) == 1


def test_undelivered_commit_aborts_transaction(three: FakeServer, counter: Connection) -> None:
    counter.execute("BEGIN")
    counter.execute(INCREMENT)
    three.faults.break_before = 1
    with pytest.raises(errors.SerializationFailure):
        counter.execute("COMMIT")
    counter.rollback()
    assert value(three) == 0


def test_commit_with_unknown_outcome_is_followed_by_rollback(
    three: FakeServer, counter: Connection
) -> None:
    """Otherwise the node would keep a transaction whose COMMIT it has not executed."""
    counter.execute("BEGIN")
    counter.execute(INCREMENT)
    three.faults.reject = [f.ErrorResponse(0, ErrorCode.OUTCOME_UNKNOWN, "in doubt")] * 1000
    with pytest.raises(errors.OutcomeUnknown):
        counter.execute("COMMIT", timeout=0.3)
    wait_until(lambda: three.database.writer is None, "the rollback")


def test_read_survives_broken_stream(three: FakeServer, counter: Connection) -> None:
    three.break_streams()
    assert counter.execute("SELECT n FROM c").fetchone() == (0,)


@pytest.mark.slow
def test_increments_apply_once_under_random_faults(three: FakeServer, counter: Connection) -> None:
    """Run single writes, batches and transactions while responses are lost and streams break."""
    rng, expected = random.Random(7), 0
    connection = connect(three.url, autocommit=True, timeout=20)
    for _ in range(150):
        fault = rng.choice(["break_before", "break_after", "", "", ""])
        if fault:
            setattr(three.faults, fault, 1)
        kind = rng.randrange(3)
        if kind == 0:
            connection.execute(INCREMENT)
            expected += 1
        elif kind == 1:
            connection.executemany("UPDATE c SET n = n + ? WHERE id = 1", [(1,), (1,), (1,)])
            expected += 3
        else:
            expected += _in_transaction(connection)
    three.faults.break_before = three.faults.break_after = 0
    assert connection.execute("SELECT n FROM c").fetchone() == (expected,)
    connection.close()


def _in_transaction(connection: Connection) -> int:
    while True:
        try:
            with connection.transaction():
                connection.execute(INCREMENT)
                connection.execute(INCREMENT)
            return 2
        except errors.SerializationFailure:
            continue


def test_threaded_writes_apply_once_under_random_faults(three: FakeServer) -> None:
    setup = connect(three.url, autocommit=True)
    setup.executescript("CREATE TABLE c(id INTEGER PRIMARY KEY, n); INSERT INTO c VALUES(1,0)")
    stop = threading.Event()

    def work() -> None:
        connection = connect(three.url, autocommit=True, timeout=30)
        for _ in range(40):
            connection.execute(INCREMENT)
        connection.close()

    def inject_faults() -> None:
        rng = random.Random(3)
        while not stop.wait(0.03):
            three.break_streams()
            three.leader = rng.randint(1, 3)

    threads = [threading.Thread(target=work) for _ in range(6)]
    breaker = threading.Thread(target=inject_faults)
    for thread in [*threads, breaker]:
        thread.start()
    for thread in threads:
        thread.join()
    stop.set()
    breaker.join()
    assert value(three) == 240
    setup.close()


async def test_async_connection_survives_broken_stream(three: FakeServer) -> None:
    connection = await AsyncConnection.connect(three.url, autocommit=True, timeout=10)
    await connection.executescript(
        "CREATE TABLE c(id INTEGER PRIMARY KEY, n); INSERT INTO c VALUES(1,0)"
    )
    three.faults.break_after = 2
    await connection.execute(INCREMENT)
    assert value(three) == 1
    await connection.close()


def test_unreachable_error_lists_each_node_and_reason() -> None:
    with pytest.raises(errors.Unavailable) as caught:
        connect("raftsql://127.0.0.1:1,127.0.0.1:2/")
    assert "127.0.0.1:1" in str(caught.value)
    assert "127.0.0.1:2" in str(caught.value)
    assert "refused" in str(caught.value).lower()


@pytest.mark.parametrize("host", ["no-such-host.invalid", "データ.invalid"])
def test_unresolvable_host_raises_unavailable(host: str) -> None:
    with pytest.raises(errors.Unavailable, match=host):
        connect(f"raftsql://{host}:4001/", connect_timeout=5)


def test_connects_if_one_node_is_reachable(server: FakeServer) -> None:
    address = server.nodes[0].address
    connection = connect(f"raftsql://127.0.0.1:1,{address}/", autocommit=True)
    assert connection.execute("SELECT 1").fetchone() == (1,)
    connection.close()


def test_wrong_password_is_reported_but_not_revealed(server: FakeServer) -> None:
    server.faults.password = "right"
    address = server.nodes[0].address
    with pytest.raises(errors.AuthenticationFailed) as caught:
        connect(f"raftsql://tester:wrong@{address}/")
    assert "wrong user or password" in str(caught.value)
    connection = connect(f"raftsql://tester:right@{address}/")
    connection.close()


@pytest.mark.slow
def test_password_is_not_sent() -> None:
    """A server that impersonates a node learns only the user name."""
    received = b""

    def listen(listener: socket.socket) -> None:
        nonlocal received
        caller, _ = listener.accept()
        with caller:
            while data := caller.recv(65_536):
                received += data

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=listen, args=(listener,))
        thread.start()
        url = f"raftsql://tester:very-secret@127.0.0.1:{listener.getsockname()[1]}/"
        with pytest.raises(errors.Unavailable):
            connect(url, connect_timeout=1, timeout=1)
        thread.join(20)
    assert b"tester" in received
    assert b"very-secret" not in received


def test_reports_newer_server_protocol(server: FakeServer) -> None:
    server.faults.protocol = 2
    with pytest.raises(errors.InterfaceError, match="upgrade the driver"):
        connect(server.url)


async def test_async_connect_reports_connection_errors(server: FakeServer) -> None:
    with pytest.raises(errors.Unavailable, match="refused"):
        await AsyncConnection.connect("raftsql://127.0.0.1:1/")
    server.faults.protocol = 0
    with pytest.raises(errors.InterfaceError, match="upgrade the server"):
        await AsyncConnection.connect(server.url)


@pytest.mark.slow
def test_fails_over_from_unresponsive_leader(three: FakeServer, counter: Connection) -> None:
    three.faults.unresponsive = {1}
    three.leader = 2
    counter.execute(INCREMENT, timeout=15)
    assert value(three) == 1
    assert counter.execute("SELECT n FROM c").fetchone() == (1,)


@pytest.mark.slow
def test_waits_for_slow_response_from_responsive_node(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True)
    server.faults.slow_s = 4.0
    assert connection.execute("SELECT 1").fetchone() == (1,)
    assert server.connections == 1
    connection.close()
