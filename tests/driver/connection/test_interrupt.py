"""Ctrl-C stops the running statement on a real node and leaves the connection usable."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

import raftsql
from tests.support import endless_query
from tests.support.endless_query import BUSY_CPU_SECONDS, ENDLESS
from tests.support.nodes import Nodes
from tests.support.waiting import WAIT_TIMEOUT_SECONDS

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def node() -> Iterator[Nodes]:
    with (
        Nodes(1, *endless_query.FLAGS) as nodes,
        raftsql.connect(nodes.url, autocommit=True) as connection,
    ):
        connection.execute("CREATE TABLE t(a)")
        yield nodes
        connection.close()


@contextmanager
def interrupted(node: Nodes) -> Iterator[None]:
    """Raise KeyboardInterrupt in the block as soon as the node is busy."""

    def interrupt_if_busy(*_: object) -> None:
        nonlocal has_interrupted
        if not has_interrupted and node.cpu_seconds(1) > started + BUSY_CPU_SECONDS:
            has_interrupted = True  # Only once, so that the cleanup is not interrupted too.
            raise KeyboardInterrupt

    has_interrupted = False
    started = node.cpu_seconds(1)
    before = signal.signal(signal.SIGALRM, interrupt_if_busy)
    was_interrupted = False
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
        yield
    except KeyboardInterrupt:
        was_interrupted = True
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert was_interrupted, "the statement finished before the node became busy"


@pytest.mark.parametrize("level", ["linearizable", "stale"])
def test_interrupt_stops_read_on_node(node: Nodes, level: str) -> None:
    with raftsql.connect(node.url, autocommit=True) as connection:
        with interrupted(node):
            connection.execute(ENDLESS, consistency=level)
        assert connection.execute("SELECT 1").fetchone() == (1,)
        endless_query.assert_read_worker_is_free(node.url)
        connection.close()


@pytest.mark.parametrize("sql", [ENDLESS, f"INSERT INTO t {ENDLESS}"], ids=["read", "write"])
def test_interrupt_releases_write_lock(node: Nodes, sql: str) -> None:
    with raftsql.connect(node.url) as connection:
        connection.execute("INSERT INTO t VALUES(0)")
        with interrupted(node):
            connection.execute(sql)
        assert connection.transaction_lost
        connection.rollback()
        connection.execute("INSERT INTO t VALUES(1)", timeout=WAIT_TIMEOUT_SECONDS)
        connection.rollback()
        connection.close()


def test_interrupted_first_statement_leaves_no_transaction(node: Nodes) -> None:
    with raftsql.connect(node.url) as connection, raftsql.connect(node.url) as other:
        with interrupted(node):
            connection.execute(f"INSERT INTO t {ENDLESS}")
        other.execute("INSERT INTO t VALUES(2)", timeout=WAIT_TIMEOUT_SECONDS)
        other.rollback()
        connection.rollback()
        connection.close()
        other.close()
