"""No read goes backward after the rollback of a transaction that has seen a pending commit."""

from pathlib import Path

import raftsql
from raftsql_common import frames
from raftsql_common.stored_types import Statement, Work
from tests.driver.transactions.virtual_cluster import Stream, virtual_cluster

INCREMENT, READ = "UPDATE t SET n = n + 1", "SELECT n FROM t"


def test_bookmark_covers_what_the_transaction_has_seen(tmp_path: Path) -> None:
    with virtual_cluster(tmp_path) as world:
        connection: raftsql.Connection = world.connect(autocommit=True)
        connection.executescript("CREATE TABLE t(n); INSERT INTO t VALUES (0)")
        connection.execute("BEGIN IMMEDIATE")
        for sql in [INCREMENT, READ] * 2:  # Only a statement with a plan may overlap a commit.
            connection.execute(sql)
        connection.rollback()

        leader = world.leader
        writer = Stream(world, leader)
        world.isolated = set(world.cluster.nodes.values()) - {leader}
        body = frames.encode(Statement(INCREMENT))
        begin = frames.Begin.IMMEDIATE
        writer.submit(frames.Run(1, Work.EXECUTE, body, transaction=1, begin=begin), None)
        writer.submit(frames.Commit(2, 1), None)
        connection.execute("BEGIN IMMEDIATE")
        assert connection.execute(READ).fetchone() == (1,)
        bookmark = connection.bookmark

        world.isolated = set()
        connection.rollback()
        assert connection.bookmark != bookmark
        assert connection.execute(READ, consistency="session").fetchone() == (1,)
