"""Tests that the task queue example completes every task exactly once."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftsql
from examples import tasks
from tests.examples.conftest import Start
from tests.support.admin_cluster import AdminCluster
from tests.support.nodes import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

TASKS = 60


@pytest.fixture
def queue(nodes: AdminCluster) -> Iterator[raftsql.Connection]:
    """An empty queue."""
    connection = raftsql.connect(nodes.url, autocommit=True)
    connection.executescript(tasks.SCHEMA)
    yield connection
    connection.close()


def paid(connection: raftsql.Connection) -> int:
    (cents,) = connection.execute("SELECT coalesce(sum(cents), 0) FROM account").fetchone()
    assert isinstance(cents, int)
    return cents


def test_worker_with_expired_lease_cannot_finish_task(
    queue: raftsql.Connection,
) -> None:
    tasks.fill(queue, 1)
    late = tasks.claim(queue, 0)
    second = tasks.claim(queue, 60)
    assert late is not None
    assert second is not None
    assert (second.id, second.claim) == (late.id, late.claim + 1)
    assert not tasks.finish(queue, late, "late")
    assert paid(queue) == 0
    assert tasks.finish(queue, second, "second")
    assert not tasks.finish(queue, second, "second"), "a task must not be finished twice"
    assert paid(queue) == second.cents
    assert queue.execute("SELECT done_by FROM task").fetchall() == [("second",)]


def test_concurrent_workers_claim_distinct_tasks(queue: raftsql.Connection) -> None:
    tasks.fill(queue, TASKS)
    with ThreadPoolExecutor(4) as pool:
        claims = list(pool.map(lambda _: tasks.claim(queue, 60), range(TASKS + 5)))
    claimed_ids = [task.id for task in claims if task is not None]
    assert sorted(claimed_ids) == list(range(1, TASKS + 1))


@pytest.mark.slow
def test_tasks_complete_once_despite_worker_and_leader_crashes(
    cluster: Cluster, start: Start
) -> None:
    cluster.start_nodes(3)
    flags = ["--tasks", str(TASKS), "--workers", "3", "--kills", "2", "--lease", "1"]
    with raftsql.connect(cluster.url, autocommit=True) as connection:

        def done() -> int:
            (count,) = connection.execute("SELECT count(done_by) FROM task").fetchone()
            assert isinstance(count, int)
            return count

        # The example can't finish while this test holds the lease of an additional task.
        connection.executescript(tasks.SCHEMA)
        tasks.fill(connection, 1)
        held = tasks.claim(connection, 3_600)
        assert held is not None
        process = start("tasks", *flags, url=cluster.url)
        assert process.stdout is not None

        wait_until(lambda: done() > 5, "some tasks done")
        cluster.leader().kill()
        for _ in range(2):
            assert "killed a worker" in process.stdout.readline()
        assert tasks.finish(connection, held, "test")

        output = process.stdout.read()
        assert process.wait() == 0, output
        assert "killed a worker" not in output
        assert "equal" in output
        assert done() == TASKS + 1
        owed = connection.execute("SELECT sum(cents) FROM task").fetchone()
        assert owed == (paid(connection),)
