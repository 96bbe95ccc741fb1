"""The leader executes an interactive transaction. Followers replay it and compare their results."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import apsw
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftsql.engine.apply import StateMachine
from raftsql.engine.transactions.ordinary import OrdinaryTransaction
from raftsql.raft.messages import Entry
from raftsql.sql.commands import Counters
from raftsql_common.sqlite_config import LIMITS
from raftsql_common.stored_types import Done, ErrorCode, Failed, Settings, Statement
from tests.support.engine import Harness, dump, execute, request
from tests.support.write_paths import BOTH_PATHS, only_path

pytestmark = BOTH_PATHS

ON = Settings.FOREIGN_KEYS
TABLES = ("CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE, c)", "CREATE TABLE u(a)")


class Pair:
    """A leader that runs transactions, and a follower that replays them."""

    def __init__(self, directory: Path) -> None:
        self.leader = Harness(directory / "leader.db")
        self.follower = StateMachine.open(directory / "follower.db")
        self._seed = 0
        self.both(self.leader.log.script(*TABLES))

    def both(self, *entries: Entry) -> None:
        assert self.leader.machine.apply(entries) == self.follower.apply(entries)

    def run(self, transaction: OrdinaryTransaction, sql: str, parameters: Any = None) -> Any:
        self._seed += 1
        self.leader.log.clock_ms += 3
        clock_ms = self.leader.log.clock_ms
        return execute(transaction, Statement(sql, parameters), clock_ms=clock_ms, seed=self._seed)

    def commit(self, transaction: OrdinaryTransaction, **header: Any) -> None:
        self.both(self.leader.log.commit(transaction, **header))
        self.check()

    def check(self) -> None:
        assert dump(self.leader.path) == dump(self.follower.path)
        assert self.leader.machine.applied == self.follower.applied
        assert self.leader.machine.clock_ms == self.follower.clock_ms

    def close(self) -> None:
        self.leader.machine.close()
        self.follower.close()


def commit_error(transaction: OrdinaryTransaction) -> Failed:
    failed = transaction.commit(request(), clock_ms=0)
    assert isinstance(failed, Failed)
    return failed


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    pair = Pair(tmp_path)
    yield pair
    pair.close()


def test_writes_are_visible_only_inside_transaction(pair: Pair) -> None:
    transaction = pair.leader.machine.begin_transaction(ON)
    assert pair.run(transaction, "INSERT INTO t(b) VALUES (?)", ["x"]) == Done(1, 1)
    assert pair.run(transaction, "SELECT a, b FROM t").rows == [[1, "x"]]
    assert pair.run(transaction, "INSERT INTO u VALUES (last_insert_rowid())") == Done(1, 1)
    assert pair.run(transaction, "UPDATE t SET c = random() RETURNING a").rows == [[1]]
    assert pair.leader.rows("SELECT * FROM t") == []
    pair.commit(transaction)
    assert pair.leader.rows("SELECT a, b FROM t") == [(1, "x")]


def test_transaction_continues_from_client_counters(pair: Pair) -> None:
    counters = Counters(70, 3, 500)
    plain = pair.leader.machine.begin_transaction(ON, counters)
    pair.run(plain, "INSERT INTO t(b) VALUES (1)")
    pair.commit(plain)
    with_counters = pair.leader.machine.begin_transaction(ON, counters)
    pair.run(with_counters, "CREATE TABLE v(a)")
    pair.run(with_counters, "INSERT INTO t(b, c) VALUES (last_insert_rowid(), changes())")
    pair.run(with_counters, "INSERT INTO t(b, c) VALUES (total_changes(), changes())")
    pair.commit(with_counters)
    assert pair.leader.rows("SELECT b, c FROM t") == [(1, None), (70, 3), (501, 1)]


BOM = "\ufeff"


@pytest.mark.parametrize("before", [BOM, f" {BOM} ", f"/* a file's */{BOM}", f"{BOM};{BOM}"])
def test_write_after_byte_order_mark_is_replicated(pair: Pair, before: str) -> None:
    """A write that starts with a byte order mark is logged like any other write.

    SQLite treats a byte order mark as whitespace.
    """
    transaction = pair.leader.machine.begin_transaction(ON)
    assert pair.run(transaction, before + "INSERT INTO t(b) VALUES (1)") == Done(1, 1)
    assert pair.run(transaction, before + "CREATE TABLE v(a)").changes == -1
    assert len(transaction.logged) == 2
    pair.commit(transaction)
    assert pair.leader.rows("SELECT b FROM t, (SELECT count(*) FROM v)") == [(1,)]


def test_rollback_leaves_no_trace(pair: Pair) -> None:
    before = dump(pair.leader.path)
    transaction = pair.leader.machine.begin_transaction(ON)
    pair.run(transaction, "INSERT INTO t(b) VALUES (1)")
    pair.run(transaction, "CREATE TABLE v(a)")
    transaction.roll_back()
    assert dump(pair.leader.path) == before
    pair.both(pair.leader.log.sql("INSERT INTO t(b) VALUES (2)"))
    pair.check()


def test_savepoints_are_replayed(pair: Pair) -> None:
    transaction = pair.leader.machine.begin_transaction(ON)
    for sql in (
        "INSERT INTO u VALUES (1)",
        "SAVEPOINT one",
        "INSERT INTO u VALUES (2)",
        "SAVEPOINT two",
        "INSERT INTO u VALUES (3)",
        "ROLLBACK TO two",
        "RELEASE two",
        "INSERT INTO u VALUES (4)",
        "ROLLBACK TO one",
        "INSERT INTO u VALUES (5)",
        "RELEASE one",
    ):
        assert isinstance(pair.run(transaction, sql), Done)
    pair.commit(transaction)
    assert pair.leader.rows("SELECT a FROM u") == [(1,), (5,)]


def test_failed_statement_keeps_transaction_open(pair: Pair) -> None:
    transaction = pair.leader.machine.begin_transaction(ON)
    pair.run(transaction, "INSERT INTO t VALUES (1, 1, 1)")
    failed = pair.run(transaction, "INSERT INTO t VALUES (2, 2, 2), (1, 1, 1)")
    assert isinstance(failed, Failed)
    kept = pair.run(transaction, "INSERT OR FAIL INTO t VALUES (3, 3, 3), (1, 1, 1)")
    assert isinstance(kept, Failed)
    assert isinstance(pair.run(transaction, "nonsense"), Failed)
    pair.commit(transaction)
    assert pair.leader.rows("SELECT a FROM t") == [(1,), (3,)]


@pytest.mark.parametrize(
    "sql",
    [
        "INSERT OR ROLLBACK INTO t VALUES (1, 1, 1)",
        "WITH RECURSIVE x(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM x)"
        " INSERT INTO u SELECT i FROM x",
    ],
    ids=["OR ROLLBACK", "timeout"],
)
def test_aborted_transaction_rejects_statements_until_rollback(pair: Pair, sql: str) -> None:
    transaction = pair.leader.machine.begin_transaction(ON)
    pair.run(transaction, "INSERT INTO t VALUES (1, 1, 1)")
    failed = execute(transaction, sql, clock_ms=pair.leader.log.clock_ms, checks=20)
    assert isinstance(failed, Failed)
    assert transaction.aborted
    for later in ("SELECT 1", "INSERT INTO u VALUES (1)"):
        result = pair.run(transaction, later)
        assert isinstance(result, Failed)
        assert "ROLLBACK" in result.message
    assert commit_error(transaction).ended
    transaction.roll_back()
    assert pair.leader.rows("SELECT count(*) FROM t") == [(0,)]
    pair.both(pair.leader.log.sql("INSERT INTO t VALUES (1, 1, 1)"))


def test_deferred_violation_fails_commit_before_proposal(pair: Pair) -> None:
    pair.both(
        pair.leader.log.script(
            "CREATE TABLE p(a PRIMARY KEY)",
            "CREATE TABLE c(p REFERENCES p(a) DEFERRABLE INITIALLY DEFERRED)",
        )
    )
    transaction = pair.leader.machine.begin_transaction(ON)
    pair.run(transaction, "INSERT INTO c VALUES (1)")
    assert commit_error(transaction) == Failed(ErrorCode.SQL, 787, "FOREIGN KEY constraint failed")
    pair.run(transaction, "INSERT INTO p VALUES (1)")
    pair.commit(transaction)


def test_inserting_parent_of_orphan_rows_commits(pair: Pair) -> None:
    """Inserting the missing parent row makes SQLite's count of foreign key violations negative.

    The negative count must neither fail the COMMIT nor hide a later violation.
    """
    log = pair.leader.log
    pair.both(
        log.script(
            "CREATE TABLE p(a PRIMARY KEY)",
            "CREATE TABLE c(p REFERENCES p(a) DEFERRABLE INITIALLY DEFERRED)",
        )
    )
    pair.both(log.sql("INSERT INTO c VALUES (1), (1)", settings=Settings(0)))
    first = pair.leader.machine.begin_transaction(ON)
    pair.run(first, "INSERT INTO c VALUES (1)")
    pair.run(first, "INSERT INTO p VALUES (1)")
    entry = log.commit(first)
    second = pair.leader.machine.begin_transaction(ON)
    pair.leader.machine.uncommitted.roll_back_sqlite()
    pair.run(second, "INSERT INTO c VALUES (9)")
    assert commit_error(second) == Failed(ErrorCode.SQL, 787, "FOREIGN KEY constraint failed")
    second.roll_back()
    pair.both(entry)
    pair.check()


@pytest.mark.parametrize("sql", ["COMMIT", "ROLLBACK", "BEGIN", "ATTACH 'x' AS y"])
def test_client_sql_cannot_end_sqlite_transaction(pair: Pair, sql: str) -> None:
    transaction = pair.leader.machine.begin_transaction(ON)
    pair.run(transaction, "INSERT INTO u VALUES (1)")
    assert isinstance(pair.run(transaction, sql), Failed)
    pair.commit(transaction)
    assert pair.leader.rows("SELECT a FROM u") == [(1,)]


def test_rejects_savepoint_after_transaction_ends(pair: Pair) -> None:
    transaction = pair.leader.machine.begin_transaction(ON)
    pair.run(transaction, "SAVEPOINT mine")
    pair.run(transaction, "INSERT INTO u VALUES (1)")
    pair.commit(transaction)
    assert isinstance(pair.leader.sql("SAVEPOINT mine"), Failed)


def test_retried_commit_is_applied_once(pair: Pair) -> None:
    pair.both(pair.leader.log.open_session(b"n"))
    header = {"session": 2, "sequence": 1}
    first = pair.leader.machine.begin_transaction(ON)
    pair.run(first, "INSERT INTO u VALUES (1)")
    pair.commit(first, **header)
    again = pair.leader.machine.begin_transaction(ON)
    pair.run(again, "INSERT INTO u VALUES (1)")
    pair.commit(again, **header)
    assert pair.leader.rows("SELECT a FROM u") == [(1,)]


def test_proposed_transaction_is_replayed_after_local_rollback(
    pair: Pair,
) -> None:
    transaction = pair.leader.machine.begin_transaction(ON)
    pair.run(transaction, "INSERT INTO t(b, c) VALUES (random(), datetime('now'))")
    entry = pair.leader.log.commit(transaction)
    transaction.roll_back()
    pair.both(entry)
    pair.check()
    assert pair.leader.rows("SELECT count(*) FROM t") == [(1,)]


@only_path("slow")
def test_different_full_text_segments_are_not_divergence(pair: Pair) -> None:
    log = pair.leader.log
    pair.both(log.sql("CREATE VIRTUAL TABLE f USING fts5(a)"))
    entries = [log.sql("INSERT INTO f VALUES (?)", [f"word {n} " * 50]) for n in range(40)]
    pair.leader.machine.apply(entries)
    for entry in entries:
        pair.follower.apply([entry])
    for _ in range(3):
        transaction = pair.leader.machine.begin_transaction(ON)
        for number in range(20):
            pair.run(transaction, "INSERT INTO f VALUES (?)", [f"more {number} words " * 300])
            pair.run(transaction, "DELETE FROM f WHERE rowid = ?", [number])
        pair.run(transaction, "INSERT INTO f(f) VALUES ('optimize')")
        pair.commit(transaction)


STATEMENTS = [
    "INSERT INTO t(b, c) VALUES (random() % 5, unixepoch('subsec'))",
    "INSERT OR REPLACE INTO t(b, c) VALUES (random() % 5, changes())",
    "INSERT OR FAIL INTO t(b) SELECT random() % 4 FROM (VALUES (1), (2), (3))",
    "INSERT INTO u SELECT last_insert_rowid() + changes()",
    "UPDATE t SET c = hex(randomblob(3)) WHERE b % 2",
    "UPDATE OR IGNORE t SET b = b + 1",
    "DELETE FROM t WHERE a IN (SELECT a FROM t ORDER BY random() LIMIT 1)",
    "SELECT count(*), random() FROM t",
    "SAVEPOINT s",
    "ROLLBACK TO s",
    "RELEASE s",
    "CREATE TABLE IF NOT EXISTS v(a, b DEFAULT (random()))",
    "INSERT INTO v(a) VALUES (1)",
    "DROP TABLE v",
    "ALTER TABLE v RENAME TO w",
    "wrong",
]


@pytest.mark.slow
@settings(max_examples=60, suppress_health_check=list(HealthCheck))
@given(runs=st.lists(st.lists(st.sampled_from(STATEMENTS), max_size=9), min_size=1, max_size=4))
def test_generated_transactions_replay_identically(
    tmp_path_factory: pytest.TempPathFactory, runs: list[list[str]]
) -> None:
    pair = Pair(tmp_path_factory.mktemp("pair"))
    for run in runs:
        transaction = pair.leader.machine.begin_transaction(ON)
        for sql in run:
            pair.run(transaction, sql)
        if transaction.aborted:
            transaction.roll_back()
        else:
            pair.commit(transaction)
    pair.close()


FAILING_MIDWAY = [
    "INSERT INTO s(a) VALUES (1), ('no number')",
    'INSERT INTO t(b) SELECT json(value) FROM json_each(\'["1", "{"]\')',
    "INSERT INTO t(b) SELECT abs(value) FROM json_each('[1, -9223372036854775808]')",
    "UPDATE v SET a = CASE a WHEN 3 THEN abs(-9223372036854775807 - 1) ELSE a + 10 END",
    "INSERT INTO t(b) SELECT zeroblob(value) FROM json_each('[1, 99999999]')",
    "INSERT INTO t(b) VALUES (7), (8), (7)",
    "INSERT OR FAIL INTO t(b) VALUES (7), (8), (7)",
    "DELETE FROM v WHERE CASE a WHEN 3 THEN abs(-9223372036854775807 - 1) ELSE 1 END",
]


@pytest.mark.parametrize("failing", FAILING_MIDWAY)
def test_partial_failure_matches_plain_sqlite(pair: Pair, failing: str) -> None:
    texts = (
        "CREATE TABLE s(a INTEGER) STRICT",
        "CREATE TABLE v(a)",
        "INSERT INTO v VALUES (1), (2)",
    )
    more = "INSERT INTO v VALUES (3), (4)"
    pair.both(pair.leader.log.script(*texts, more))
    plain = apsw.Connection(":memory:")
    plain.limit(apsw.SQLITE_LIMIT_LENGTH, LIMITS[apsw.SQLITE_LIMIT_LENGTH])
    for text in (*TABLES, *texts, more, "BEGIN", "INSERT INTO u VALUES ('before')"):
        plain.execute(text)
    with pytest.raises(apsw.Error):
        plain.execute(failing)
    plain.execute("INSERT INTO u VALUES ('after')")
    transaction = pair.leader.machine.begin_transaction(ON)
    pair.run(transaction, "INSERT INTO u VALUES ('before')")
    assert isinstance(pair.run(transaction, failing), Failed)
    pair.run(transaction, "INSERT INTO u VALUES ('after')")
    pair.commit(transaction)
    for table in ("t", "u", "s", "v"):
        query = f"SELECT * FROM {table} ORDER BY rowid"
        assert pair.leader.rows(query) == plain.execute(query).fetchall()
