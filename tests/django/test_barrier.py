"""Tests of `read_barrier()` and its middleware."""

from collections.abc import Iterator
from contextlib import closing
from contextvars import copy_context
from typing import Any

import pytest

from tests.support.admin_cluster import AdminCluster
from tests.support.local_reads import LOCAL_READS
from tests.support.waiting import wait_until

pytest.importorskip("django")

from django.db import connections, transaction

from raftsql.django import ReadBarrierMiddleware, read_barrier, run_transaction
from tests.support.nodes import NO_ELECTIONS

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def shared_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AdminCluster]:
    with AdminCluster(
        tmp_path_factory.mktemp("shared") / "nodes", 2, *NO_ELECTIONS, *LOCAL_READS
    ) as nodes:
        yield nodes


@pytest.fixture
def local(database: Any, nodes: AdminCluster, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Django's default connection, with a follower as its replica."""
    monkeypatch.setitem(database.settings_dict["OPTIONS"], "replica", nodes.data(nodes.follower()))
    database.cursor().execute("CREATE TABLE t AS SELECT 0 a")
    wait_until(lambda: read_barrier()(read)(database)[1], "a local read")
    return database


def read(database: Any) -> tuple[int, bool]:
    """Return the table's value, and whether the query ran locally."""
    with database.cursor() as cursor:
        cursor.execute("SELECT a FROM t WHERE %s", [1])
        return cursor.fetchone()[0], cursor.is_local


@pytest.mark.smoke
def test_request_sees_earlier_writes_and_its_own(local, nodes):
    def view(request):
        before = read(local)
        local.cursor().execute("UPDATE t SET a = -a")
        return before, read(local)

    results = []
    with closing(nodes.connect()) as other:
        for number in range(1, 21):
            other.execute("UPDATE t SET a = ?", (number,))
            before, after = ReadBarrierMiddleware(view)(None)
            assert (before[0], after[0]) == (number, -number)
            results.append(before[1] and after[1])
            local.close()  # By default, Django reconnects for every request.
    assert any(results)


def test_requests_without_replica_read_from_every_node(database, nodes, monkeypatch):
    monkeypatch.setitem(database.settings_dict["OPTIONS"], "load_balance_hosts", "random")
    unused = set(nodes.addresses)

    def view(written):
        assert read(database) == (written, False)
        unused.discard(database.connection.node)

    def has_used_all_nodes():
        ((written,),) = other.execute("UPDATE t SET a = a + 1 RETURNING a")
        ReadBarrierMiddleware(view)(written)
        database.close()
        return not unused

    with closing(nodes.connect()) as other:
        other.execute("CREATE TABLE t AS SELECT 0 a")
        wait_until(has_used_all_nodes, "a read on every node")


def test_block_sees_its_writes_through_another_alias(local):
    with read_barrier():
        for number in range(1, 21):
            connections["near"].cursor().execute("UPDATE t SET a = %s", [number])
            assert read(local)[0] == number


def test_task_that_outlives_block_reads_linearizably(local):
    with read_barrier():
        read(local)
        context = copy_context()  # `asyncio.create_task()` does this.
    assert context.run(read, local) == (0, False)


def test_block_performs_one_barrier(local, monkeypatch):
    barriers = []
    monkeypatch.setattr(local.connection, "read_barrier", lambda: barriers.append(1))
    with read_barrier():
        assert not barriers
        read(local), read(local)
    assert barriers == [1]


def test_reads_outside_block_stay_linearizable(local):
    assert read(local) == (0, False)


def test_serializable_reads_stay_in_their_transaction(local):
    with read_barrier():
        assert run_transaction(lambda: (read(local), local.connection.in_transaction)) == (
            (0, False),
            True,
        )
        with transaction.atomic():
            assert (read(local), local.connection.in_transaction) == ((0, False), True)
        with local.isolated(""), transaction.atomic():
            local.cursor().execute("SELECT a FROM t FOR UPDATE")
            assert local.connection.in_transaction
