"""Reads during a VACUUM, a planned change of the leader, and a recovery."""

import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import pytest

import raftsql
from tests.reads.clients import NUMBERS, Connect, leader_of, many_pages, repeating, value
from tests.support import nodes
from tests.support.nodes import Cluster, Node
from tests.support.secure_cluster import Secured
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

type StepDown = Callable[[Secured, Node], AbstractContextManager[None]]


@contextmanager
def transfer(secured: Secured, leader: Node) -> Iterator[None]:
    """Transfer the leadership while the block runs."""
    with ThreadPoolExecutor(1) as thread:
        command = thread.submit(nodes.raftsql, "transfer", "--url", leader.url)
        yield
    assert command.result().returncode == 0, command.result().stderr


@contextmanager
def restart(secured: Secured, leader: Node) -> Iterator[None]:
    """Stop the leader while the block runs, and then start it again."""
    leader.end_with(signal.SIGTERM)
    try:
        yield
    finally:
        assert leader.wait_for_exit() == 0
        secured.start()


def read_own_write(root: Any, client: Any) -> None:
    written = value(root, "UPDATE counter SET n = n + 1 RETURNING n")
    assert value(client, "SELECT n FROM counter") == written


@pytest.mark.parametrize("step_down", [transfer, restart])
def test_reads_stay_current_while_the_leader_steps_down(
    secured: Secured, root: Any, connect: Connect, step_down: StepDown
) -> None:
    leader = leader_of(secured)
    client = connect(leader.url)
    with repeating(lambda: read_own_write(root, client)), step_down(secured, leader):
        pass


@pytest.mark.parametrize("step_down", [transfer, restart])
def test_leader_waits_for_a_transaction_that_has_only_read(
    secured: Secured, root: Any, connect: Connect, step_down: StepDown
) -> None:
    leader = leader_of(secured)
    client = connect(leader.url, autocommit=False, replay_transactions=False)
    seen = value(client, "SELECT n FROM counter")
    start = len(leader.output())
    with step_down(secured, leader):
        wait_until(lambda: "open transactions" in leader.output()[start:], "the leader to wait")
        assert value(client, "SELECT n FROM other") == 0
        client.execute("UPDATE counter SET n = ?", [seen + 1])
        client.commit()
    assert value(root, "SELECT n FROM counter") == 1


def test_partly_fetched_result_outlives_a_transfer(
    secured: Secured, root: Any, connect: Connect
) -> None:
    leader = leader_of(secured)
    rows = connect(leader.url).execute(many_pages("counter"))
    with transfer(secured, leader):
        pass
    root.execute("UPDATE counter SET n = 1")
    assert [row[0] for row in rows] == [0] * 100


def test_reads_continue_during_vacuum(secured: Secured, root: Any, connect: Connect) -> None:
    url = leader_of(secured).url
    root.execute(NUMBERS.format(2_000) + "INSERT INTO other SELECT zeroblob(2000) FROM n")
    root.execute("DELETE FROM other WHERE rowid % 2")
    client, in_transaction = connect(url), connect(url, autocommit=False)
    assert value(in_transaction, "SELECT n FROM counter") == 0
    with repeating(lambda: value(client, "SELECT count(*) FROM other")) as counts:
        root.execute("VACUUM")
    assert set(counts) == {1_000}
    in_transaction.execute("UPDATE counter SET n = 1")
    in_transaction.commit()
    assert value(client, "SELECT n FROM counter") == 1


def test_replayed_queries_run_without_the_write_lock(
    secured: Secured, root: Any, connect: Connect
) -> None:
    """`query_only` is 0 on the writer's connection, so a replay there would get another result."""
    leader = leader_of(secured)
    client = connect(leader.url, autocommit=False)
    assert value(client, "SELECT n FROM counter") == 0
    assert value(client, "PRAGMA query_only") == 1
    leader.kill()
    try:
        client.execute("UPDATE counter SET n = 1")
        client.commit()
    finally:
        secured.start()
    assert value(root, "SELECT n FROM counter") == 1


def test_snapshot_from_before_a_recovery_loses_no_update(
    cluster: Cluster, connect: Connect
) -> None:
    """The recovered log is shorter, so the update has a lower index than the snapshot."""
    leader, second, survivor = cluster.start_nodes(3)
    writer = connect(leader.url)
    writer.executescript("CREATE TABLE counter AS SELECT 0 AS n; CREATE TABLE other(n)")
    behind = connect(survivor.url, consistency="session")
    behind.bookmark = writer.bookmark
    assert value(behind, "SELECT n FROM counter") == 0
    member = f"{survivor.status()['node_id']}={survivor.address}"
    survivor.kill()
    for _ in range(30):
        writer.execute("INSERT INTO other VALUES (1)")
    client = connect(cluster.url, autocommit=False)
    seen = value(client, "SELECT n FROM counter")

    second.kill()
    leader.kill()
    arguments = "--data-dir", str(survivor.directory), "--members", member, "--yes"
    recovery = nodes.raftsql("recover", *arguments)
    assert recovery.returncode == 0, recovery.stderr
    writer = connect(survivor.start().wait_until_ready().url)
    writer.execute("UPDATE counter SET n = n + 10")
    with pytest.raises(raftsql.SerializationFailure):
        client.execute("UPDATE counter SET n = ?", [seen + 1])
    assert value(writer, "SELECT n FROM counter") == 10
