"""Transactions that hold the write lock: timeouts, status reporting and `raftsql unlock`."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import raftsql as client
from raftsql.sql.timeouts import DEFAULT_TIMEOUTS
from raftsql_common import frames
from raftsql_common.request_options import StatementOptions, Timeouts
from raftsql_common.stored_types import Work
from tests.support import slow_transaction
from tests.support.admin_cluster import AdminCluster
from tests.support.nodes import Cluster, raftsql
from tests.support.raw_client import RawClient
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


def test_slow_transaction_times_out_when_it_blocks_others(
    cluster: Cluster,
) -> None:
    nodes = cluster.start_nodes(3, "--transaction-timeout-ms", "1000")
    with client.connect(nodes[0].url, autocommit=True) as connection:
        connection.execute("CREATE TABLE t(a)")
    errors: list[client.Error] = []

    def write_slowly() -> None:
        with client.connect(nodes[1].url) as slow:
            try:
                for _ in range(100):
                    slow.execute("INSERT INTO t VALUES('slow')")
                    started.set()
                    time.sleep(0.3)
            except client.Error as error:
                errors.append(error)
                slow.rollback()

    started = threading.Event()
    thread = threading.Thread(target=write_slowly)
    thread.start()
    assert started.wait(30)
    with client.connect(nodes[2].url, autocommit=True) as other:
        other.execute("INSERT INTO t VALUES('other')", timeout=20)
        thread.join(30)
        assert other.execute("SELECT a FROM t").fetchall() == [("other",)]
    (error,) = errors
    assert isinstance(error, client.TransactionTimeout)
    assert "transaction_timeout_ms" in str(error)


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_silent_client_is_passed_over_until_it_answers(
    nodes: AdminCluster, is_forwarded: bool
) -> None:
    leader = nodes.leader()
    address = nodes.addresses[leader % 3 if is_forwarded else leader - 1]
    url = f"raftsql://{nodes.addresses[leader - 1]}/"
    with (
        client.connect(url, autocommit=True) as live,
        client.connect(url, idle_transaction_timeout=60) as holder,
        RawClient(address).handshake() as silent,
    ):
        live.execute("CREATE TABLE t(a)")
        holder.execute("INSERT INTO t VALUES('holder')")
        body = frames.encode(("INSERT INTO t VALUES('silent')", None))
        timeouts = Timeouts(60_000, 60_000, 60_000)
        begin = frames.Begin.DEFERRED
        silent.send(
            frames.Run(
                7,
                Work.EXECUTE,
                body,
                transaction=1,
                begin=begin,
                options=StatementOptions(timeouts=timeouts),
            )
        )
        wait_until(lambda: nodes.status(leader)["transactions_waiting"] == 1, "one waiter")
        with ThreadPoolExecutor(1) as thread:
            done = thread.submit(_insert_in_transaction, url)
            wait_until(lambda: nodes.status(leader)["transactions_waiting"] == 2, "two waiters")
            wait_until(
                lambda: nodes.status(leader)["write_lock_holder"]["blocked_seconds"] > 1,
                "a long wait",
            )
            holder.rollback()
            done.result()
        assert silent.receive() == frames.Ping(7)
        silent.send(frames.Pong(7), frames.Commit(8, 1))
        assert isinstance(silent.response(8), frames.Result)
        assert live.execute("SELECT a FROM t").fetchall() == [("live",), ("silent",)]


def _insert_in_transaction(url: str) -> None:
    with client.connect(url, timeout=30) as connection:
        connection.execute("INSERT INTO t VALUES('live')")


def test_run_transaction_does_not_retry_after_timeout(cluster: Cluster) -> None:
    (node,) = cluster.start_nodes(1, *slow_transaction.FLAGS)
    stall = slow_transaction.Stall(node.url)

    def work(connection: client.Connection) -> None:
        connection.execute("CREATE TABLE t(a)")
        stall()  # The COMMIT reports the timeout.

    with client.connect(node.url) as connection, pytest.raises(client.OperationalError) as caught:
        connection.run_transaction(work)
    assert isinstance(caught.value, client.TransactionTimeout)
    assert stall.calls == 1


def test_status_shows_lock_holder_and_unlock_rolls_it_back(nodes: AdminCluster) -> None:
    leader = nodes.leader()
    url = f"raftsql://{nodes.addresses[leader - 1]}/"
    with (
        client.connect(url, autocommit=True) as other,
        client.connect(url, application_name="holder") as holder,
    ):
        holder.execute("PRAGMA idle_transaction_timeout = 60000")
        other.execute("CREATE TABLE t(a)")
        holder.execute("INSERT INTO t VALUES(?)", ("a secret",))
        waiting = threading.Thread(target=other.execute, args=("INSERT INTO t VALUES(2)",))
        waiting.start()

        lock_holder = wait_until(lambda: blocking_holder(nodes.status(leader)), "a blocked write")
        assert lock_holder is not None
        assert lock_holder["statement"] == "INSERT INTO t VALUES(?)"
        assert lock_holder["client"].startswith("holder at ipv4:127.0.0.1:")
        follower = f"raftsql://{nodes.addresses[nodes.follower() - 1]}/"
        unlocked = raftsql("unlock", str(lock_holder["transaction"]), "--url", follower)
        assert unlocked.stdout.startswith(f"rolled back: transaction {lock_holder['transaction']} ")
        waiting.join(30)
        assert other.execute("SELECT a FROM t").fetchall() == [(2,)]
        with pytest.raises(client.TransactionLost, match="administrator"):
            holder.execute("INSERT INTO t VALUES(1)")
        holder.rollback()
        again = raftsql("unlock", "--url", url)
        assert (again.returncode, again.stdout) == (0, "no transaction holds the write lock\n")
        finished = str(lock_holder["transaction"])
        again = raftsql("unlock", finished, "--url", url)
        assert again.returncode == 1
        assert f"{finished} has already finished" in again.stderr


@pytest.mark.slow
def test_fetching_rows_does_not_count_as_idle(nodes: AdminCluster) -> None:
    """A transaction that holds the write lock is not idle while its client fetches rows.

    A typical case is `for row in cursor: execute("UPDATE ...")`.
    """
    url = f"raftsql://{nodes.addresses[nodes.leader() - 1]}/"
    with client.connect(url, autocommit=True) as other, client.connect(url) as reader:
        other.execute("CREATE TABLE t(a)")
        rows = reader.execute(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200000)"
            " SELECT i FROM n"
        )
        assert rows.fetchone() == (1,)
        reader.execute("INSERT INTO t VALUES('read')")
        waiting = threading.Thread(target=other.execute, args=("INSERT INTO t VALUES('other')",))
        waiting.start()
        end = time.monotonic() + 1.5 * DEFAULT_TIMEOUTS.idle_ms / 1000
        read = 1
        while time.monotonic() < end:
            read += len(rows.fetchmany(1000))
            time.sleep(0.1)
        assert read < 200_000
        reader.commit()
        waiting.join(30)
        assert other.execute("SELECT a FROM t").fetchall() == [("read",), ("other",)]


def blocking_holder(leader: dict[str, Any]) -> dict[str, Any] | None:
    """Return the write lock holder from the leader's status, if other writers are waiting for the
    lock.
    """
    lock_holder: dict[str, Any] | None = leader.get("write_lock_holder")
    return lock_holder if lock_holder and lock_holder["blocked_writers"] else None


ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"


@pytest.mark.parametrize("autocommit", [True, False])
def test_statement_timeout_stops_endless_write(nodes: AdminCluster, autocommit: bool) -> None:
    with client.connect(nodes.url, autocommit=autocommit) as connection:
        connection.execute("CREATE TABLE t(a)")
        connection.commit()
        connection.execute("INSERT INTO t VALUES(0)")
        connection.execute("PRAGMA statement_timeout = 300")
        with pytest.raises(client.TimedOut, match="statement_timeout_ms"):
            connection.execute(f"{ENDLESS} INSERT INTO t SELECT i FROM n WHERE i % 1000 = 0")
        connection.rollback()
        connection.execute("PRAGMA statement_timeout = 0")
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (int(autocommit),)


def test_statement_timeout_stops_endless_read(nodes: AdminCluster) -> None:
    with client.connect(nodes.url, autocommit=True) as connection:
        assert connection.execute("PRAGMA statement_timeout = 1000").fetchone() == (1000,)
        with pytest.raises(client.TimedOut, match="statement_timeout_ms"):
            connection.execute(f"{ENDLESS} SELECT count(*) FROM n")
        cursor = connection.execute(f"{ENDLESS} SELECT i FROM n WHERE i < 15000")
        with pytest.raises(client.TimedOut, match="statement_timeout_ms"):
            cursor.fetchall()  # The last page never ends.
