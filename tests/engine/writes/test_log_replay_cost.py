"""A replay has no timeout, so it must not do much more work than the leader did."""

import tracemalloc
from pathlib import Path

from raftsql.engine.statements.changed_rows import HUGE_ROW_BYTES
from raftsql.engine.statements.compiler import MAX_CACHED_PROGRAM_BYTES
from raftsql.sql.commands import Counters
from raftsql_common.stored_types import Settings
from tests.support.engine import TIMED_OUT, Harness, execute


def test_large_first_row_does_not_make_follower_compile_every_row(
    harness: Harness, tmp_path: Path
) -> None:
    harness.sql("CREATE TABLE t(a, b, c, d)")
    follower = Harness(tmp_path / "follower")
    follower.batch(*harness.log.entries)
    rows = [{"a": "x" * (MAX_CACHED_PROGRAM_BYTES // 3)}, *[{"a": ""}] * 100]
    assert harness.many("INSERT INTO t VALUES (:a, @a, $a, :a)", rows).changes == 101
    before = follower.machine.connection.cache_stats()["no_cache"]
    follower.apply(harness.log.entries[-1])
    assert follower.machine.connection.cache_stats()["no_cache"] - before < 10


def test_timeout_covers_loading_of_changes_counter(harness: Harness) -> None:
    """Followers may have to load the counter, even if the leader's already has the right value."""
    harness.script(
        "CREATE TABLE many AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n LIMIT 10000)"
        " SELECT i FROM n",
        "CREATE TABLE t(a)",
        "CREATE TRIGGER counts AFTER INSERT ON t BEGIN SELECT changes(); END",
    )
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    counters = Counters(0, execute(transaction, "DELETE FROM many").changes, 0)
    transaction.roll_back()
    result = harness.sql("INSERT INTO t VALUES (1)", counters=counters, checks=50)
    assert result == TIMED_OUT


def test_no_node_converts_huge_row_for_the_digest(harness: Harness, tmp_path: Path) -> None:
    """The conversion would hold the GIL for long enough to cause an election."""
    harness.sql("CREATE TABLE t(a, b)")
    follower = Harness(tmp_path / "follower")
    tracemalloc.start()
    try:
        huge = f"hex(zeroblob({HUGE_ROW_BYTES // 2}))"
        assert harness.sql(f"INSERT INTO t VALUES ('small', 0), ({huge}, 0)").changes == 2
        assert harness.sql("UPDATE t SET b = 1").changes == 2
        follower.batch(*harness.log.entries)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < HUGE_ROW_BYTES
    harness.sql("INSERT INTO t VALUES ('small', 0)")
    assert not harness.machine.statements.rows.huge_row
