"""Ctrl-C stops the running statement on a real node and leaves the connection usable."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

import raftsql
from tests.support.nodes import Nodes

pytestmark = pytest.mark.e2e

FOREVER = "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c) SELECT count(*) FROM c"
WAIT_S = 15.0


@pytest.fixture(scope="module")
def node() -> Iterator[Nodes]:
    with Nodes(1) as nodes, raftsql.connect(nodes.url, autocommit=True) as connection:
        connection.execute("CREATE TABLE t(a)")
        yield nodes
        connection.close()


@contextmanager
def interrupted(node: Nodes) -> Iterator[None]:
    """Raise KeyboardInterrupt in the block as soon as the node is busy."""

    def interrupt_if_busy(*_: object) -> None:
        nonlocal has_interrupted
        if not has_interrupted and node.cpu_seconds(1) > started + 0.2:
            has_interrupted = (
                True  # Interrupt only once, so that the cleanup is not interrupted too.
            )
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


def wait_until(condition: Callable[[], bool], description: str) -> None:
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {description}"


def is_idle(node: Nodes) -> bool:
    """Return whether the node uses less than half a CPU over a short interval."""
    started = node.cpu_seconds(1)
    time.sleep(0.2)
    return node.cpu_seconds(1) - started < 0.1


@pytest.mark.parametrize("level", ["linearizable", "stale"])
def test_interrupt_stops_read_on_node(node: Nodes, level: str) -> None:
    with raftsql.connect(node.url, autocommit=True) as connection:
        with interrupted(node):
            connection.execute(FOREVER, consistency=level)
        assert connection.execute("SELECT 1").fetchone() == (1,)
        wait_until(lambda: is_idle(node), "the read to stop")
        connection.close()


@pytest.mark.parametrize("sql", [FOREVER, f"INSERT INTO t {FOREVER}"], ids=["read", "write"])
def test_interrupt_releases_write_lock(node: Nodes, sql: str) -> None:
    with raftsql.connect(node.url) as connection:
        connection.execute("INSERT INTO t VALUES(0)")
        with interrupted(node):
            connection.execute(sql)
        assert connection.transaction_lost
        connection.rollback()
        connection.execute("INSERT INTO t VALUES(1)", timeout=WAIT_S)
        connection.rollback()
        wait_until(lambda: is_idle(node), "the statement to stop")
        connection.close()


def test_interrupted_first_statement_leaves_no_transaction(node: Nodes) -> None:
    with raftsql.connect(node.url) as connection, raftsql.connect(node.url) as other:
        with interrupted(node):
            connection.execute(f"INSERT INTO t {FOREVER}")
        other.execute("INSERT INTO t VALUES(2)", timeout=WAIT_S)
        other.rollback()
        connection.rollback()
        connection.close()
        other.close()
