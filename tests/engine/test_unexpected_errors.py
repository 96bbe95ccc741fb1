"""An error that valid SQL can cause fails its statement, and never stops a node."""

from contextlib import closing
from itertools import count
from pathlib import Path

import apsw
import pytest

from raftsql.engine.errors import NeedsWriterThread
from raftsql.engine.queries.reader import RowPage
from raftsql_common.stored_types import MAX_ERROR_CHARACTERS, Done, Failed, Statement
from tests.engine.transactions.test_transaction import ON, Pair, pair
from tests.support.engine import (
    CLOCK_MS,
    TIMED_OUT,
    Harness,
    execute,
    inline_path,
    is_inline,
    make_plan,
    request,
)
from tests.support.readers import Readers

__all__ = ["pair"]

BROKEN = (
    "CREATE TABLE broken(a, b)",
    "CREATE INDEX i ON broken(a) WHERE abs(a) > 0",
    "INSERT INTO broken VALUES (1, 2)",
)
QUERY = "SELECT b FROM broken WHERE a = 1 AND abs(a) > 0"
WRITE = f"INSERT INTO u {QUERY}"


def break_index(path: Path) -> None:
    """Leave an index entry for a deleted row. All pages keep valid checksums."""
    with closing(apsw.Connection(str(path))) as connection:
        connection.create_scalar_function("abs", lambda _: -1, 1, deterministic=True)
        connection.execute("DELETE FROM broken WHERE rowid = 1")


@pytest.fixture
def broken(pair: Pair) -> Pair:
    pair.both(pair.leader.log.script(*BROKEN))
    break_index(pair.leader.path)
    break_index(pair.follower.path)
    return pair


def is_corrupt(result: object) -> bool:
    return isinstance(result, Failed) and result.code & 0xFF == apsw.SQLITE_CORRUPT


@pytest.mark.parametrize("query", [QUERY.replace("abs(a) > 0", "1"), QUERY], ids=["scan", "index"])
def test_query_fails_only_if_it_uses_inconsistent_index(broken: Pair, query: str) -> None:
    with closing(Readers(broken.leader.path)) as readers:
        assert is_corrupt(readers.read(query)) == (query == QUERY)
        assert isinstance(readers.read("SELECT * FROM u"), RowPage)


def test_write_fails_without_affecting_other_writes_of_its_batch(broken: Pair) -> None:
    leader = broken.leader
    texts = "INSERT INTO u VALUES (1)", WRITE, "INSERT INTO u VALUES (2)"
    entries = [leader.log.sql(sql, on=leader.machine) for sql in texts]
    first, failed, last = leader.batch(*entries)
    assert (first, last) == (Done(1, 1), Done(1, 2))
    assert is_corrupt(failed)
    assert WRITE.encode() not in entries[1].payload
    broken.follower.apply(entries)
    broken.check()


@pytest.mark.parametrize("sql", [QUERY, WRITE])
def test_error_aborts_transaction(broken: Pair, sql: str) -> None:
    transaction = broken.leader.machine.begin_transaction(ON)
    broken.run(transaction, "INSERT INTO u VALUES (1)")
    failed = broken.run(transaction, sql)
    assert is_corrupt(failed)
    assert failed.ended
    assert broken.leader.sql("INSERT INTO u VALUES (2)") == Done(1, 1)


def test_inline_query_does_not_affect_uncommitted_write(broken: Pair) -> None:
    leader, machine = broken.leader, broken.leader.machine
    entry = leader.log.sql("INSERT INTO u VALUES (1)", on=machine)
    make_plan(machine, QUERY)
    assert is_inline(machine, QUERY)
    transaction = machine.begin_transaction(ON)
    with pytest.raises(NeedsWriterThread):
        transaction.execute_inline(inline_path(machine), Statement(QUERY), CLOCK_MS, 1)
    assert leader.apply(entry) == Done(1, 1)


def test_reindex_repairs_index(broken: Pair) -> None:
    assert isinstance(broken.leader.sql("REINDEX i"), Done)
    assert broken.leader.sql(WRITE) == Done(0, 0)


@pytest.mark.parametrize("in_transaction", [True, False], ids=["transaction", "batch"])
def test_interrupt_after_rtree_write_fails_only_its_statement(
    harness: Harness, in_transaction: bool
) -> None:
    machine = harness.machine
    harness.sql("CREATE VIRTUAL TABLE r USING rtree(id, a, b)")
    calls = count()

    def interrupt_from_another_thread() -> Failed | None:
        if next(calls) == 0:
            machine.connection.interrupt()
            return None
        return TIMED_OUT

    endless = (
        "WITH RECURSIVE n(i) AS (SELECT id FROM r UNION ALL SELECT i FROM n) SELECT max(i) FROM n"
    )
    earlier = []
    if in_transaction:
        transaction = machine.begin_transaction(ON)
        execute(transaction, "INSERT INTO r VALUES (1, 1, 2)")
        failed = execute(transaction, endless, check=interrupt_from_another_thread)
    else:
        earlier.append(harness.log.sql("INSERT INTO r VALUES (2, 1, 2)", on=machine))
        script = [Statement("INSERT INTO r VALUES (1, 1, 2)"), Statement(endless)]
        command = machine.uncommitted.execute(
            request(script), clock_ms=CLOCK_MS, seed=1, check=interrupt_from_another_thread
        )
        assert command is not None
        earlier.append(harness.log.entry(earlier[0].kind, command.payload))
        _, failed = harness.batch(*earlier)
    assert failed.code == apsw.SQLITE_INTERRUPT
    assert isinstance(harness.sql("INSERT INTO r VALUES (3, 1, 2)"), Done)
    assert harness.rows("SELECT id FROM r") == ([(3,)] if in_transaction else [(2,), (3,)])


def test_error_message_is_truncated(harness: Harness) -> None:
    query = "SELECT json_extract('{}', replace(hex(zeroblob(50000)), '0', x'ff'))"
    harness.sql("CREATE TABLE t(a)")
    with closing(Readers(harness.path)) as readers:
        results = harness.sql(f"INSERT INTO t {query}"), readers.read(query)
    for failed in results:
        assert isinstance(failed, Failed)
        assert "JSON path" in failed.message
        assert len(failed.message) <= MAX_ERROR_CHARACTERS
    assert len(harness.log.entries[-1].payload) < 4 * MAX_ERROR_CHARACTERS
