"""A follower replays what the leader executed, and stops if its own effect differs."""

from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import apsw
import pytest

from raftsql.engine import apply
from raftsql.engine.apply import NOT_APPLIED
from raftsql.engine.errors import Diverged, Interrupted, StateMachineStopped, is_repairable
from raftsql.engine.sqlite.authorizer import Authorizer
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.engine.statements import changed_rows
from raftsql.engine.statements.compiler import Compiler
from raftsql.engine.statements.runner import Statements
from raftsql.engine.transactions.ordinary import ABORTED
from raftsql.raft.messages import Entry
from raftsql.sql.access import AddUser, Grant, Role
from raftsql.sql.commands import CommandKind, encode, of_user
from raftsql.sql.request_checks import check_statement
from raftsql_common.stored_types import Done, ErrorCode, Failed, Settings, Work
from tests.support.engine import Harness, dump, execute
from tests.support.write_paths import BOTH_PATHS

TABLES = (
    "CREATE TABLE t(a INTEGER PRIMARY KEY, b DEFAULT (random()), c DEFAULT CURRENT_TIMESTAMP)",
    "CREATE TABLE child(a REFERENCES t(a) DEFERRABLE INITIALLY DEFERRED)",
    "CREATE TABLE other(a)",
    "INSERT INTO t(a, b) VALUES (1, 1), (2, 2)",
)
LOSE_ROW = "DELETE FROM t WHERE a = 2"
GAIN_ROW = "INSERT INTO t(a) VALUES (3)"


@pytest.fixture
def follower(harness: Harness, tmp_path: Path) -> Iterator[Harness]:
    follower = Harness(tmp_path / "follower.db")
    harness.script(*TABLES)
    follower.batch(*harness.log.entries)
    yield follower
    follower.machine.close()


def corrupt(follower: Harness, sql: str) -> None:
    with closing(open_connection(follower.path, ConnectionKind.SERVICE)) as connection:
        connection.execute(sql)


def write(leader: Harness, sql: str, *, interactive: bool = False) -> Entry:
    if interactive:
        transaction = leader.machine.begin_transaction(Settings.FOREIGN_KEYS)
        execute(transaction, sql)
        leader.commit(transaction)
    else:
        leader.sql(sql)
    return leader.log.entries[-1]


def test_statements_replay_with_leader_clock_and_seed(harness: Harness, follower: Harness) -> None:
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    for seed, days in ((1, 1), (2, 1), (1, 2)):
        clock_ms = harness.log.clock_ms + days * 86_400_000
        execute(transaction, "INSERT INTO t DEFAULT VALUES", seed=seed, clock_ms=clock_ms)
    harness.commit(transaction)
    follower.apply(harness.log.entries[-1])
    rows = follower.rows("SELECT b, c FROM t WHERE a > 2 ORDER BY a")
    assert rows[0][0] == rows[2][0] != rows[1][0]
    assert rows[0][1] == rows[1][1] < rows[2][1]
    assert dump(follower.path) == dump(harness.path)


@pytest.mark.parametrize("interactive", [False, True], ids=["autocommit", "transaction"])
@pytest.mark.parametrize(
    ("corruption", "sql"),
    [
        (LOSE_ROW, "UPDATE t SET b = 0"),
        (LOSE_ROW, "INSERT INTO t DEFAULT VALUES"),
        ("UPDATE t SET b = 9 WHERE a = 2", "UPDATE t SET c = 0"),
        ("UPDATE t SET b = 9 WHERE a = 2", "INSERT INTO other SELECT sum(b) FROM t"),
        ("INSERT INTO child VALUES (1)", "DELETE FROM child"),
        (GAIN_ROW, "INSERT INTO t(a) VALUES (3)"),
        (GAIN_ROW, "INSERT OR ROLLBACK INTO t(a) VALUES (3)"),
        (LOSE_ROW, "INSERT OR FAIL INTO t(a) VALUES (5), (2)"),
        (LOSE_ROW, "INSERT INTO child VALUES (2)"),
    ],
    ids=[
        "row count",
        "rowid",
        "updated row",
        "value",
        "cleared table",
        "error",
        "rollback",
        "no error",
        "deferred key",
    ],
)
def test_divergence_is_detected_at_its_entry(
    harness: Harness, follower: Harness, corruption: str, sql: str, interactive: bool
) -> None:
    before = write(harness, "INSERT INTO other VALUES ('before')")
    entry = write(harness, sql, interactive=interactive)
    after = write(harness, "INSERT INTO other VALUES ('after')")
    corrupt(follower, corruption)
    rows = follower.rows("SELECT * FROM t")
    with pytest.raises(Diverged):
        follower.batch(before, entry, after)
    with pytest.raises(StateMachineStopped):
        follower.apply(entry)
    follower.reopen()
    assert follower.machine.applied.index == entry.index - 1
    assert follower.rows("SELECT * FROM other") == [("before",)]
    assert follower.rows("SELECT * FROM t") == rows


@pytest.mark.parametrize("interactive", [False, True], ids=["autocommit", "transaction"])
@pytest.mark.parametrize(
    "sql",
    [
        "INSERT INTO g(a) SELECT sum(b) FROM t",
        "UPDATE g SET rowid = 0, a = (SELECT sum(b) FROM t)",
        "INSERT OR FAIL INTO g(a) VALUES ((SELECT sum(b) FROM t)), (NULL)",
    ],
    ids=["insert", "update", "failed"],
)
def test_virtual_column_does_not_hide_different_value(
    harness: Harness, follower: Harness, sql: str, interactive: bool
) -> None:
    harness.script("CREATE TABLE g(v AS (a + 1), a NOT NULL)", "INSERT INTO g(a) VALUES (0)")
    write(harness, sql, interactive=interactive)
    follower.batch(*harness.log.entries[1:2])
    follower.apply(harness.log.entries[-1])
    corrupt(follower, "UPDATE t SET b = 9")
    with pytest.raises(Diverged):
        follower.apply(write(harness, sql, interactive=interactive))


@pytest.mark.parametrize(
    "script",
    [
        ["INSERT INTO g(a) VALUES (CAST(x'ff' AS TEXT))"],
        ["INSERT INTO g(a) VALUES (1)", "DELETE FROM g WHERE a = 1"],
        ["INSERT INTO g(a) VALUES (1)", "DROP TABLE g"],
        ["INSERT INTO g(a) VALUES (1)", "ALTER TABLE g RENAME a TO b"],
        ["CREATE TABLE k(a PRIMARY KEY, v AS (a)) WITHOUT ROWID", "INSERT INTO k VALUES (1)"],
    ],
    ids=["invalid text", "deleted", "dropped", "altered", "without rowid"],
)
def test_replays_row_with_virtual_column_that_cannot_be_read_again(
    harness: Harness, follower: Harness, script: list[str]
) -> None:
    harness.script("CREATE TABLE g(a, v AS (1))", "INSERT INTO g(a) VALUES (0)")
    assert isinstance(harness.script(*script), Done)
    for entry in harness.log.entries[1:]:
        follower.apply(entry)
    assert dump(follower.path) == dump(harness.path)


@BOTH_PATHS
def test_replayed_statement_is_still_authorized_for_a_client(
    harness: Harness, follower: Harness
) -> None:
    root, ann = of_user(Settings.FOREIGN_KEYS, 1), of_user(Settings.FOREIGN_KEYS, 2)
    insert = "INSERT INTO other VALUES (1)"
    harness.apply(harness.log.append(CommandKind.ACCESS, AddUser("root", b"", Role.ADMIN)))
    for change in (AddUser("ann", b""), Grant("ann", Role.WRITE, "t")):
        harness.apply(harness.log.append(CommandKind.ACCESS, change, settings=root))
    for _ in range(3):
        harness.sql(insert, settings=root)
    follower.batch(*harness.log.entries)
    follower.log = harness.log  # The follower becomes the leader.
    assert follower.sql(insert, settings=ann).error_code is ErrorCode.PERMISSION_DENIED


def test_replay_checks_and_analyzes_nothing(
    harness: Harness, follower: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.script("CREATE INDEX i ON other(a)", "CREATE VIRTUAL TABLE f USING fts5(a)")
    for _ in range(3):
        harness.sql("INSERT INTO f VALUES ('a')")
    harness.many("INSERT INTO other VALUES (?)", [[1], [2]])
    for name in ("compile", "lookup", "examine", "check_permissions"):
        monkeypatch.delattr(Compiler, name)
    monkeypatch.delattr(Authorizer, "_rejection")
    follower.batch(*harness.log.entries)
    assert dump(follower.path) == dump(harness.path)


def test_follower_stores_the_result_that_the_client_saw(
    harness: Harness, follower: Harness
) -> None:
    corrupt(follower, GAIN_ROW)
    entry = write(harness, "INSERT INTO other VALUES (1) RETURNING (SELECT count(*) FROM t)")
    assert follower.apply(entry).rows == [[2]]


def test_leader_returns_large_result_of_a_write_that_it_has_to_replay(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    entry = harness.log.sql(
        "INSERT INTO t VALUES (1) RETURNING zeroblob(99999)", on=harness.machine
    )
    assert len(entry.payload) < 1000
    harness.machine.uncommitted.roll_back_sqlite()
    assert harness.apply(entry).rows == [[bytes(99999)]]


def test_entries_before_divergence_may_need_more_transactions(
    harness: Harness, follower: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pages that a replay writes depend on SQLite's cache, which the rollback has changed."""
    before = [write(harness, "INSERT INTO other VALUES ('before')") for _ in range(3)]
    entry = write(harness, "UPDATE t SET b = 0")
    corrupt(follower, LOSE_ROW)
    roll_back = follower.machine.roll_back

    def lower_limit() -> None:
        monkeypatch.setattr(apply, "MAX_REPLAY_BYTES", -1)
        roll_back()

    monkeypatch.setattr(follower.machine, "roll_back", lower_limit)
    with pytest.raises(Diverged):
        follower.batch(*before, entry)
    assert follower.machine.applied.index == entry.index - 1


def test_divergence_does_not_reveal_the_sql(
    harness: Harness, follower: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    corrupt(follower, LOSE_ROW)
    with pytest.raises(Diverged) as diverged:
        follower.apply(write(harness, "UPDATE t SET b = 'secret'"))
    assert "secret" not in str(diverged.value)
    assert "secret" in caplog.text


def test_rows_beyond_the_digest_limit_are_counted(
    harness: Harness, follower: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changed_rows, "MAX_DIGESTED_ROWS", 1)
    corrupt(follower, GAIN_ROW)
    with pytest.raises(Diverged):
        follower.apply(write(harness, "UPDATE t SET b = 0"))


@pytest.mark.parametrize(
    "query",
    [
        "SELECT * FROM sqlite_master",
        "SELECT sqlite_version(), sqlite_compileoption_used('ENABLE_FTS5'), vec_debug()",
        "SELECT bm25(f), total_changes() FROM f WHERE f = 'a'",
        "SELECT count(*) FROM f_data, dbstat, pragma_page_count",
        "SELECT random()",
        "PRAGMA integrity_check",
        "PRAGMA journal_mode",
        "PRAGMA database_list",
    ],
)
def test_query_between_writes_may_use_local_state_and_is_not_replayed(
    harness: Harness, follower: Harness, query: str
) -> None:
    harness.sql("CREATE VIRTUAL TABLE f USING fts5(a)")
    first, last = "INSERT INTO f VALUES ('a')", "INSERT INTO other VALUES (random())"
    assert isinstance(harness.script(first, query, last), Done)
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    execute(transaction, first)
    for _ in range(3):
        rows = execute(transaction, query).rows
        assert rows
        assert str(harness.path) not in str(rows)
    execute(transaction, last)
    assert len(transaction.logged) == 2
    harness.commit(transaction)
    follower.batch(*harness.log.entries)
    assert dump(follower.path) == dump(harness.path)


@pytest.mark.parametrize(
    "query",
    [
        "SELECT count(*) FROM sqlite_raftsql_facts",
        "SELECT value FROM sqlite_raftsql_facts",
        "SELECT 1 FROM (SELECT 1 AS value) NATURAL JOIN sqlite_raftsql_facts",
        "SELECT fts3_tokenizer('simple')",
        "PRAGMA cache_size = 1",
        "SELECT * FROM pragma_optimize",
    ],
)
def test_query_between_writes_cannot_reach_what_readers_cannot(
    harness: Harness, query: str
) -> None:
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    assert isinstance(execute(transaction, query), Failed)


def test_failed_alter_table_leaves_the_old_columns(harness: Harness, follower: Harness) -> None:
    harness.sql("CREATE VIEW v AS SELECT b FROM t")
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    assert isinstance(execute(transaction, "ALTER TABLE t DROP COLUMN b"), Failed)
    for sql in ("SELECT * FROM t", "UPDATE t SET c = 0 RETURNING *"):
        assert [column.name for column in execute(transaction, sql).columns] == ["a", "b", "c"]
    harness.commit(transaction)
    follower.batch(*harness.log.entries)
    assert dump(follower.path) == dump(harness.path)


def test_ignored_denial_is_not_reported_for_a_later_statement(
    harness: Harness, follower: Harness
) -> None:
    harness.sql("CREATE VIEW v AS SELECT * FROM sqlite_master, sqlite_raftsql_facts")
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    execute(transaction, GAIN_ROW)
    execute(transaction, "PRAGMA table_list")
    assert execute(transaction, GAIN_ROW).code == apsw.SQLITE_CONSTRAINT_PRIMARYKEY
    harness.commit(transaction)
    follower.batch(*harness.log.entries)
    assert dump(follower.path) == dump(harness.path)


def test_counters_survive_statements_that_are_not_logged(
    harness: Harness, follower: Harness
) -> None:
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    for sql in (GAIN_ROW, "INSERT INTO missing VALUES (1)", "SELECT json('{')"):
        execute(transaction, sql)
    harness.machine.uncommitted.roll_back_sqlite()
    execute(transaction, "INSERT INTO other VALUES (last_insert_rowid() || changes())")
    harness.commit(transaction)
    follower.batch(*harness.log.entries)
    assert follower.rows("SELECT a FROM other") == [("31",)]


def test_transaction_that_the_leader_cannot_repeat_is_aborted(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    numbers = count()
    harness.machine.connection.create_scalar_function("pi", lambda: next(numbers), 0)
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    execute(transaction, "INSERT INTO t VALUES (pi())")
    harness.machine.uncommitted.roll_back_sqlite()
    assert execute(transaction, "SELECT 1") == ABORTED
    assert harness.sql("INSERT INTO t VALUES (1)") == Done(1, 1)


@pytest.mark.parametrize("interactive", [False, True], ids=["autocommit", "transaction"])
def test_wording_of_an_error_is_not_compared(
    harness: Harness, follower: Harness, monkeypatch: pytest.MonkeyPatch, interactive: bool
) -> None:
    """Error messages may differ between versions of raftsql, APSW and Python."""
    entry = write(harness, "INSERT OR FAIL INTO t(a) VALUES (5), (2)", interactive=interactive)
    monkeypatch.setattr(apsw.ConstraintError, "__str__", lambda _: "other words")
    follower.apply(entry)
    assert dump(follower.path) == dump(harness.path)


def test_query_in_transaction_cannot_fail_on_one_node_only(
    harness: Harness, follower: Harness
) -> None:
    """A follower can replay a transaction that contains a query with node-specific results.

    An FTS5 table's hidden column counts the searches in the current process, so its value differs
    between nodes.
    """
    harness.script("CREATE VIRTUAL TABLE f USING fts5(a)", "INSERT INTO f VALUES ('a')")
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    query = "SELECT json(iif(f % 2, 'malformed', '1')) FROM f"
    execute(transaction, "INSERT INTO other VALUES (1)")
    harness.machine.statements.compiler.describe(query, 0)  # Conflict detection does this too.
    for _ in range(4):
        execute(transaction, query)
    harness.commit(transaction)
    follower.batch(*harness.log.entries)
    assert dump(follower.path) == dump(harness.path)


@pytest.mark.parametrize("interactive", [False, True], ids=["script", "transaction"])
def test_total_changes_hides_internal_changes_of_dropped_virtual_table(
    harness: Harness, follower: Harness, interactive: bool
) -> None:
    """The internal changes of a virtual table can depend on where a node commits."""
    harness.sql("CREATE VIRTUAL TABLE f USING fts5(a)")
    for _ in range(40):
        harness.sql("INSERT INTO f VALUES (replace(hex(randomblob(12000)), '00', ' '))")
    texts = "INSERT INTO f(f) VALUES ('optimize')", "DROP TABLE f"
    if interactive:
        transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
        for sql in (*texts, "INSERT INTO other VALUES (total_changes())"):
            execute(transaction, sql)
        harness.commit(transaction)
    else:
        harness.script(*texts)
    follower.batch(*harness.log.entries)
    assert dump(follower.path) == dump(harness.path)


def test_last_insert_rowid_after_full_text_write_does_not_depend_on_statement_cache(
    harness: Harness, follower: Harness
) -> None:
    update = "UPDATE other SET a = 1"
    harness.script(
        "CREATE VIRTUAL TABLE f USING fts5(a)",
        "CREATE TRIGGER fired AFTER UPDATE ON other BEGIN INSERT INTO child VALUES (NULL); END",
        "CREATE TRIGGER counts AFTER DELETE ON other BEGIN SELECT changes(); END",
    )
    harness.sql(update, settings=Settings(0))
    follower.batch(*harness.log.entries)
    follower.reopen()
    transaction = harness.machine.begin_transaction(Settings(0))
    execute(transaction, "INSERT INTO f VALUES ('a')")
    assert execute(transaction, update).last_insert_rowid == 1
    harness.commit(transaction)
    assert isinstance(follower.apply(harness.log.entries[-1]), Done)


def keep_data(leader: Harness, follower: Harness) -> list[bytes | None]:
    """Choose the follower's data, and return its results for the writes that it had not applied."""
    choice = leader.log.append(CommandKind.KEEP_DATA, 2)
    entries = leader.log.entries[follower.machine.applied.index :]
    results = follower.machine.apply(entries, node=2, keep_until=choice.index)
    assert follower.machine.kept_index == choice.index
    return results[:-1]


def test_only_chosen_node_applies_choice(harness: Harness, follower: Harness) -> None:
    choice = harness.log.append(CommandKind.KEEP_DATA, 1)
    with pytest.raises(Diverged):
        follower.machine.apply([choice], node=2)
    harness.machine.apply([choice], node=1)
    harness.reopen()
    assert harness.machine.kept_index == choice.index


def test_chosen_node_does_not_compare_rows(harness: Harness, follower: Harness) -> None:
    corrupt(follower, GAIN_ROW)
    write(harness, "UPDATE t SET b = 0")
    keep_data(harness, follower)
    assert follower.rows("SELECT count(*) FROM t WHERE b = 0") == [(3,)]
    assert not follower.machine.discarded


@pytest.mark.parametrize("interactive", [False, True], ids=["autocommit", "transaction"])
@pytest.mark.parametrize(
    ("corruption", "sql"),
    [
        (LOSE_ROW, "INSERT INTO child VALUES (2)"),
        (GAIN_ROW, "INSERT INTO t(a) VALUES (3)"),
        (GAIN_ROW, "INSERT OR ROLLBACK INTO t(a) VALUES (3)"),
    ],
    ids=["foreign key", "unique constraint", "rollback"],
)
def test_chosen_node_discards_only_the_write_that_fails(
    harness: Harness, follower: Harness, corruption: str, sql: str, interactive: bool
) -> None:
    corrupt(follower, corruption)
    write(harness, "INSERT INTO other VALUES (1)")
    failing = write(harness, sql, interactive=interactive)
    write(harness, "INSERT INTO other VALUES (2)")
    assert [result == NOT_APPLIED for result in keep_data(harness, follower)] == [
        False,
        True,
        False,
    ]
    assert follower.machine.discarded == [failing.index]
    assert follower.rows("SELECT count(*) FROM other UNION ALL SELECT count(*) FROM child") == [
        (2,),
        (0,),
    ]


def test_chosen_node_discards_write_that_fails_at_commit(
    harness: Harness, follower: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    corrupt(follower, LOSE_ROW)
    harness.apply(opening := harness.log.open_session(b"nonce"))
    session = opening.index
    for sequence, table in enumerate(("other", "child", "other"), 1):
        harness.sql(f"INSERT INTO {table} VALUES (2)", session=session, sequence=sequence)
    monkeypatch.setattr(Statements, "deferred_key_error", lambda _: None)
    results = keep_data(harness, follower)[1:]
    assert [result == NOT_APPLIED for result in results] == [False, True, False]
    assert follower.rows("SELECT count(*) FROM other") == [(2,)]
    assert follower.machine.sessions.lookup(session, 2, 0) == NOT_APPLIED
    follower.reopen()
    assert follower.machine.sessions.lookup(session, 2, 0) == NOT_APPLIED


@pytest.mark.parametrize("code", [apsw.SQLITE_FULL, apsw.SQLITE_NOMEM])
def test_follower_without_space_or_memory_stops_but_has_not_diverged(
    harness: Harness, follower: Harness, code: int
) -> None:
    entry = write(harness, GAIN_ROW)

    def command(*_: Any) -> Any:
        raise apsw.exception_for(code)

    follower.machine.statements.cursor.exec_trace = command
    with pytest.raises(StateMachineStopped) as stopped:
        follower.apply(entry)
    assert not is_repairable(stopped.value)


def test_shutdown_interrupts_a_replay(harness: Harness, follower: Harness) -> None:
    entry = write(harness, GAIN_ROW)
    follower.machine.interrupt()
    with pytest.raises(Interrupted):
        follower.apply(entry)
    follower.reopen()
    assert follower.apply(entry) == Done(1, 3)


def test_replays_write_whose_body_omits_parameters(harness: Harness, follower: Harness) -> None:
    body = [GAIN_ROW]
    admitted = check_statement(encode(body))
    entry = harness.log.write(body, on=harness.machine, work=Work.EXECUTE, statement=admitted)
    assert harness.apply(entry) == follower.apply(entry) == Done(1, 3)


def test_vacuum_command_runs_no_sql_from_its_body(harness: Harness) -> None:
    assert harness.apply(harness.log.append(CommandKind.VACUUM, "not a statement")) == Done(-1, 0)
