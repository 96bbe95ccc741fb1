"""Tests that no read can stop a node, exhaust its memory or lock other users out of the workers."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import apsw
import pytest

import raftsql
from tests.support.nodes import PROGRAM, kill_all, launch
from tests.support.secure_cluster import Secured
from tests.support.usage import family
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

NUMBERS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n {}) SELECT max(i) FROM n"
EIGHT_MILLION_NULLS = "CAST(x'EB00800000' || zeroblob(8388608) AS BLOB)"
SLOW_STEP = f"SELECT json_extract({EIGHT_MILLION_NULLS}" + ", '$[#-1]'" * 999 + ")"
SLOW_QUERIES = (
    NUMBERS.format(""),
    SLOW_STEP,
    "SELECT snippet(f, 0, '[', ']', '..', 20) FROM f WHERE f MATCH 'a" + " OR a" * 7 + "'",
    "SELECT hex(zeroblob(4000000)) LIKE '%' || hex(zeroblob(495)) || 'b'",
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    secured = Secured(tmp_path_factory.mktemp("reads"), tls=False)
    try:
        with closing(secured.start().with_users().connect("root")) as root:
            root.execute("CREATE VIRTUAL TABLE f USING fts5(x)")
            root.execute("INSERT INTO f VALUES (?)", ["a b " * 10_000])
        yield secured
    finally:
        secured.stop()


def state_of(pid: int) -> str:
    """Return a process's state: R if it is running, and Z if it has exited."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return "Z"


def is_busy(pids: list[int]) -> bool:
    return "R" in map(state_of, pids)


def workers_of(cluster: Secured) -> list[int]:
    """Return the node's fork server, followed by its workers."""
    process = cluster.nodes[0].process
    assert process is not None
    return family([process.pid])[1:]


def read(cluster: Secured, user: str, sql: str, timeout: float = 20) -> object:
    with closing(cluster.connect(user, timeout=timeout)) as connection:
        return connection.execute(sql).fetchall()


def test_slow_queries_time_out_and_their_workers_are_stopped(cluster: Secured) -> None:
    with ThreadPoolExecutor(len(SLOW_QUERIES)) as threads:
        reads = [threads.submit(read, cluster, "root", sql, 1) for sql in SLOW_QUERIES]
    assert [type(future.exception()) for future in reads] == [raftsql.TimedOut] * len(reads)
    assert read(cluster, "eva", NUMBERS.format("LIMIT 20000")) == [(20_000,)]
    wait_until(lambda: not is_busy(workers_of(cluster)), "the end of all queries", 30)


def test_query_that_exceeds_memory_limit_fails(cluster: Secured) -> None:
    values = ", ".join(f"zeroblob({60_000_000 + n}) || ''" for n in range(20))
    with pytest.raises(raftsql.OperationalError, match="max_read_memory_bytes") as raised:
        read(cluster, "eva", f"SELECT length(max({values}))")
    assert raised.value.sqlite_errorcode == apsw.SQLITE_NOMEM


def test_transaction_keeps_snapshot_for_expensive_query(cluster: Secured) -> None:
    with closing(cluster.connect("ann")) as ann:
        ann.execute("BEGIN")
        assert ann.execute("SELECT price FROM prices").fetchall() == [(7,)]
        read(cluster, "root", "UPDATE prices SET price = 8")
        slow = f"SELECT price, ({NUMBERS.format('LIMIT 50000')}) FROM prices"
        assert ann.execute(slow).fetchall() == [(7, 50_000)]


@pytest.mark.parametrize("sql", ["BEGIN IMMEDIATE", "BEGIN EXCLUSIVE", "SELECT 1 FOR UPDATE"])
def test_read_only_user_cannot_read_on_writer(cluster: Secured, sql: str) -> None:
    """`query_only` shows which connection runs a query, because it is off only on the writer."""
    for user, is_query_only in (("ann", 0), ("eva", 1)):
        with closing(cluster.connect(user, autocommit=False)) as connection:
            connection.execute(sql)
            assert connection.execute("PRAGMA query_only").fetchall() == [(is_query_only,)]


def test_stuck_worker_exits_with_killed_node(cluster: Secured) -> None:
    """A worker that is stuck in a query exits when its node is killed.

    This test kills the node, so it must be the last one in the module.
    """
    command = [*PROGRAM, cluster.url(cluster.port, "eva"), "-c", SLOW_STEP]
    client = launch(command, cluster.directory / "client.log")
    try:
        wait_until(lambda: is_busy(workers_of(cluster)[1:]), "a query")
        workers = workers_of(cluster)
        cluster.nodes[0].kill()
        wait_until(lambda: set(map(state_of, workers)) == {"Z"}, "the exit of all workers", 30)
    finally:
        kill_all([client])
