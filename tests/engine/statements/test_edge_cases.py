"""Edge cases that could stop a node, or make a result depend on what the node executed earlier."""

from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest

from raftsql.backup.files import find_file_corruption
from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import with_code
from raftsql.engine.files import restore
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.statements.compiler import MAX_CACHED_CHARACTERS
from raftsql.engine.statements.schema_state import SchemaState
from raftsql.engine.transactions.concurrent import ConcurrencyStats, ConcurrentTransaction
from raftsql.engine.transactions.ordinary import ABORTED
from raftsql.sql.access import AddUser, Grant, Role
from raftsql.sql.commands import ZERO_COUNTERS, CommandKind, ExecuteMany, encode, of_user
from raftsql_common.stored_types import Done, Failed, Many, Settings, Statement
from tests.engine.transactions.test_transaction import Pair, commit_error
from tests.support.engine import Harness, Log, dump, execute, rows
from tests.support.snapshots import take_snapshot

DEFAULT_SETTINGS = Settings.FOREIGN_KEYS
RTREE = (
    "CREATE VIRTUAL TABLE rt USING rtree(id, a, b)",
    "INSERT INTO rt VALUES (1, 0, 1), (2, 0, 1)",
)
WORDS = (
    "CREATE TABLE found(a, r)",
    "CREATE VIRTUAL TABLE ft USING fts5(a, b)",
    "INSERT INTO ft VALUES ('x y', 'z'), ('z', 'x'), ('q x', 'x x')",
)
RANK = "INSERT INTO ft(ft, rank) VALUES ('rank', 'bm25(100.0, 0.001)')"
BEST = "INSERT INTO found SELECT rowid, rank FROM ft WHERE ft MATCH 'x' ORDER BY +rank LIMIT 1"


@pytest.fixture
def harness(tmp_path: Path) -> Harness:
    return Harness(tmp_path / "database")


def contents(path: Path, log: Log, *, restart_before: int = 0) -> tuple[list[Any], Any]:
    """Apply a log with one restart, and return the results and the final contents."""
    machine = StateMachine.open(path)
    results: list[bytes | None] = []
    for part in (log.entries[:restart_before], log.entries[restart_before:]):
        while part:
            done = machine.apply(part)
            results += done
            part = part[len(done) :]
        machine.close()
        machine = StateMachine.open(path)
    machine.close()
    return results, dump(path)


def is_restart_safe(directory: Path, log: Log) -> bool:
    """Return whether `log` has the same outcome for every possible restart point."""
    indexes = range(len(log.entries))
    outcomes = [contents(directory / f"{n}.db", log, restart_before=n) for n in indexes]
    return all(item == outcomes[0] for item in outcomes)


@pytest.mark.parametrize(
    "sql",
    [
        "DELETE FROM rt WHERE id IN (SELECT id FROM rt LIMIT 1)",
        "INSERT INTO rt SELECT id + 10, a, b FROM rt LIMIT 1",
        "UPDATE place SET n = n + 1 WHERE EXISTS (SELECT 1 FROM rt WHERE rt.id = place.id)",
    ],
)
def test_rtree_write_by_statement_that_reads_it_does_not_stop_node(
    harness: Harness, sql: str
) -> None:
    harness.script(*RTREE, "CREATE TABLE place(id INTEGER PRIMARY KEY, n)")
    harness.script(
        "INSERT INTO place VALUES (1, 1), (2, 1)",
        "CREATE TRIGGER moves AFTER UPDATE ON place BEGIN"
        " UPDATE rt SET b = NEW.n WHERE id = NEW.id; END",
    )
    assert isinstance(harness.sql(sql), Done | Failed)
    assert isinstance(harness.sql("INSERT INTO place VALUES (3, 1)"), Done)


def test_rejects_double_quoted_string_in_index(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    assert isinstance(harness.sql('CREATE INDEX i ON t(a) WHERE a <> "later"'), Failed)
    assert isinstance(harness.sql("CREATE INDEX i ON t(a) WHERE a <> 'later'"), Done)


@pytest.mark.parametrize(
    "sql", ["CREATE TABLE u(a, g AS ({}))", "ALTER TABLE t ADD COLUMN g GENERATED ALWAYS AS ({})"]
)
def test_rejects_double_quoted_string_in_generated_column(harness: Harness, sql: str) -> None:
    """SQLite reads a double-quoted string as a column name if such a column exists.

    Adding that column later would change the expression, and corrupt any index on the generated
    column.
    """
    harness.sql("CREATE TABLE t(a)")
    assert isinstance(harness.sql(sql.format('"later"')), Failed)
    assert isinstance(harness.sql(sql.format("'later'")), Done)
    assert isinstance(harness.sql('ALTER TABLE main."t" ADD COLUMN h AS ("a" || 1)'), Done)


def test_large_results_are_stored_in_several_rows(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftsql.engine.writes.writer.MAX_UNSAVED_BYTES", 100_000)
    harness.sql("CREATE TABLE t(a)")
    session = harness.apply(harness.log.open_session(b"n")).session
    writes = [
        harness.log.sql(
            "INSERT INTO t VALUES (1) RETURNING zeroblob(60000)",
            session=session, sequence=number, acknowledged=0,
        )
        for number in range(1, 11)
    ]  # fmt: skip
    assert len(harness.machine.apply(writes)) == 10
    lengths = harness.rows("SELECT length(answers) FROM sqlite_raftsql_position")
    assert max(length for (length,) in lengths if length) < 200_000


def test_explain_in_transaction_does_not_cause_divergence(tmp_path: Path) -> None:
    pair = Pair(tmp_path)
    transaction = pair.leader.machine.begin_transaction(DEFAULT_SETTINGS)
    for sql in (
        "INSERT INTO u VALUES (1), (2), (3)",
        "EXPLAIN INSERT INTO u VALUES (1)",
        "INSERT INTO t(b) VALUES (changes())",
    ):
        pair.run(transaction, sql)
    pair.commit(transaction)


def test_rolled_back_rank_setting_has_no_effect(tmp_path: Path) -> None:
    log = Log()
    log.script(*WORDS)
    log.script(RANK, "INSERT INTO nowhere VALUES (1)")
    log.sql(BEST)
    assert is_restart_safe(tmp_path, log)
    pair = Pair(tmp_path)
    pair.both(pair.leader.log.script(*WORDS))
    transaction = pair.leader.machine.begin_transaction(DEFAULT_SETTINGS)
    pair.run(transaction, RANK)
    transaction.roll_back()
    pair.both(pair.leader.log.sql(BEST))
    pair.check()


def test_rank_setting_of_failed_statement_has_no_effect(tmp_path: Path) -> None:
    pair = Pair(tmp_path)
    pair.both(pair.leader.log.script(*WORDS))
    transaction = pair.leader.machine.begin_transaction(DEFAULT_SETTINGS)
    pair.run(transaction, "INSERT INTO u VALUES (1)")
    assert isinstance(pair.run(transaction, f"{RANK}, ('rank', 'nonsense(')"), Failed)
    pair.commit(transaction)
    pair.both(pair.leader.log.sql(BEST))
    assert pair.leader.rows("SELECT a FROM found") == [(3,)], "same as a restarted node"
    pair.check()


def test_commits_after_rolling_back_creation_of_full_text_table(tmp_path: Path) -> None:
    """COMMIT succeeds after the creation of a full-text table is rolled back to a savepoint.

    At COMMIT, the full-text module still buffers terms for the table that no longer exists.
    """
    pair = Pair(tmp_path)
    transaction = pair.leader.machine.begin_transaction(DEFAULT_SETTINGS)
    pair.run(transaction, "SAVEPOINT here")
    pair.run(transaction, "CREATE VIRTUAL TABLE f USING fts5(a)")
    pair.run(transaction, "INSERT INTO f VALUES ('x')")
    pair.run(transaction, "ROLLBACK TO here")
    pair.commit(transaction)
    pair.check()


def test_flush_error_is_reported_before_logging(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = Pair(tmp_path)
    pair.both(pair.leader.log.sql("CREATE VIRTUAL TABLE f USING fts5(a)"))
    transaction = pair.leader.machine.begin_transaction(DEFAULT_SETTINGS)
    pair.run(transaction, "INSERT INTO f VALUES ('x')")

    with monkeypatch.context() as patched:
        patched.setattr(SchemaState, "flush", lambda self: self._query("SELECT nonsense"))
        problem = commit_error(transaction)
    assert problem.ended
    assert commit_error(transaction) == ABORTED
    transaction.roll_back()
    pair.check()


@pytest.mark.parametrize("is_interactive", [False, True], ids=["autocommit", "transaction"])
def test_schema_that_cannot_be_reloaded_is_not_logged(tmp_path: Path, is_interactive: bool) -> None:
    """Simulates a bug in SQLite, which stores a definition that it can't parse again."""
    pair, sql = Pair(tmp_path), "CREATE TABLE unreadable(a)"
    machine = pair.leader.machine

    def damage_definition() -> None:
        machine.statements.state.listeners.remove(damage_definition)
        machine.connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 0)
        machine.statements.execute_internal(
            "PRAGMA writable_schema = ON;"
            " UPDATE sqlite_schema SET sql = 'CREATE TABLE unreadable(' WHERE name = 'unreadable';"
            " PRAGMA writable_schema = OFF"
        )
        machine.connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)

    machine.statements.state.listeners.append(damage_definition)
    if is_interactive:
        transaction = machine.begin_transaction(DEFAULT_SETTINGS)
        pair.run(transaction, sql)
        problem = commit_error(transaction)
        assert problem.ended
    else:
        problem = pair.leader.sql(sql)
        pair.follower.apply(pair.leader.log.entries[-1:])
    assert "malformed database schema" in problem.message
    assert not any(b"CREATE TABLE unreadable(a)" in e.payload for e in pair.leader.log.entries)
    pair.both(pair.leader.log.sql(sql, on=machine))
    pair.check()


def test_write_to_ordinary_table_needs_no_flush_or_reload(harness: Harness) -> None:
    harness.script("CREATE TABLE t(a)", "CREATE VIRTUAL TABLE f USING fts5(a)")
    harness.sql("INSERT INTO t VALUES (1)")
    executed: list[str] = []
    harness.machine.connection.trace_v2(
        apsw.SQLITE_TRACE_STMT, lambda event: executed.append(event["sql"]), id="statements"
    )
    harness.sql("INSERT INTO t VALUES (1)")
    assert "COMMIT" in executed
    assert not [sql for sql in executed if "SAVEPOINT" in sql or "schema" in sql]


def test_failed_script_that_created_full_text_table_reports_original_error(
    harness: Harness,
) -> None:
    steps = ("CREATE VIRTUAL TABLE f USING fts5(a)", "INSERT INTO f VALUES ('x')")
    result = harness.script(*steps, "INSERT INTO nowhere VALUES (1)")
    assert result.message == "no such table: nowhere"
    assert isinstance(harness.script(*steps), Done)


def test_rollback_of_schema_change_clears_statement_cache(tmp_path: Path) -> None:
    pair = Pair(tmp_path)
    pair.both(
        pair.leader.log.script(
            "CREATE TABLE v(a)",
            "CREATE TABLE big(id INTEGER PRIMARY KEY, x)",
            "CREATE TRIGGER tr AFTER INSERT ON v BEGIN INSERT INTO big(id) VALUES (NEW.a); END",
        )
    )
    transaction = pair.leader.machine.begin_transaction(DEFAULT_SETTINGS)
    insert = "INSERT INTO v VALUES (?)"
    for sql, parameters in (
        ("SAVEPOINT s", None), ("DROP TRIGGER tr", None), (insert, [1]), (insert, [2]),
        ("ROLLBACK TO s", None),
    ):  # fmt: skip
        pair.run(transaction, sql, parameters)
    many = Many(insert, [[5], [6], [(1 << 63) - 1]])  # The last row has the largest rowid.
    result = execute(transaction, ExecuteMany(many, encode(many)))
    assert isinstance(result, Failed)


def test_changes_in_check_does_not_depend_on_statement_cache(tmp_path: Path) -> None:
    log = Log()
    log.script("CREATE TABLE u(x)", "CREATE TABLE t(a, CHECK (changes() = 3))")
    log.sql("INSERT INTO u VALUES (1), (2), (3)")
    for _ in range(4):
        log.script("UPDATE u SET x = x", "INSERT OR IGNORE INTO t VALUES (1)")
    assert is_restart_safe(tmp_path, log)


def test_permissions_do_not_depend_on_earlier_use_of_virtual_table(tmp_path: Path) -> None:
    log = Log()
    log.append(CommandKind.ACCESS, AddUser("root", b"x", Role.ADMIN))
    root, bob = of_user(DEFAULT_SETTINGS, 1), of_user(DEFAULT_SETTINGS, 2)
    log.append(CommandKind.ACCESS, AddUser("bob", b"x"), settings=root)
    log.script("CREATE TABLE t(a)", *RTREE, settings=root)
    log.append(CommandKind.ACCESS, Grant("bob", Role.WRITE, "t"), settings=root)
    log.append(CommandKind.ACCESS, Grant("bob", Role.READ, "rt"), settings=root)
    log.sql("INSERT INTO t SELECT id FROM rt", settings=bob)
    assert is_restart_safe(tmp_path, log)
    assert rows(tmp_path / "0.db", "SELECT a FROM t") == [(1,), (2,)]


def test_statement_cache_size_is_limited(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    for number in range(40):
        harness.sql(f"INSERT INTO t VALUES ({number}){' ' * 1_000_000}")
    cache = harness.machine.statements.compiler.cache
    assert sum(map(len, cache)) <= MAX_CACHED_CHARACTERS + 1_000_100


def test_converts_string_with_thousands_of_digits(harness: Harness) -> None:
    harness.script("CREATE TABLE t(a)", "CREATE TABLE u(x)")
    harness.sql("INSERT INTO u VALUES (?)", ["1" * 5000])
    result = harness.sql("INSERT INTO t SELECT randomblob(x) FROM u")
    assert isinstance(result, Failed)
    assert "parameter" not in result.message


def test_missing_named_parameter_is_reported(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    result = harness.sql("INSERT INTO t VALUES(:city)", {"town": "Oslo"})
    assert isinstance(result, Failed)
    assert "missing value for parameter 'city'" in result.message


def test_backs_up_full_text_table_without_content_table(harness: Harness, tmp_path: Path) -> None:
    harness.script("CREATE TABLE s(a)", "CREATE VIRTUAL TABLE f USING fts5(a, content=s)")
    harness.sql("DROP TABLE s")
    take_snapshot(harness.path, tmp_path / "copy", Disk())
    assert find_file_corruption(tmp_path / "copy") == ""


def test_rejects_file_with_altered_sqlite_sequence(tmp_path: Path) -> None:
    path = tmp_path / "strange.db"
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("CREATE TABLE a(id INTEGER PRIMARY KEY AUTOINCREMENT, b)")
        assert restore.inspect(path) == []
        connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 0)
        connection.execute("PRAGMA writable_schema = ON")
        connection.execute(
            "UPDATE sqlite_schema SET sql = 'CREATE TABLE sqlite_sequence(name,seq,x)'"
            " WHERE name = 'sqlite_sequence'"
        )
    (problem,) = restore.inspect(path)
    assert "sqlite_" in problem.reason


@pytest.mark.parametrize("prefix", [";", " ;; ", "/* a */; -- b\n;"])
def test_leading_semicolons_are_skipped_on_every_use(harness: Harness, prefix: str) -> None:
    harness.sql("CREATE TABLE t(a)")
    for _ in range(4):
        assert harness.sql(f"{prefix}INSERT INTO t VALUES (1)").changes == 1
    assert harness.rows("SELECT count(*) FROM t") == [(4,)]


@pytest.mark.parametrize(
    "sql", ['CREATE INDEX i ON t(a) WHERE a = "text"', 'ALTER TABLE t ADD b AS (a || "text")']
)
def test_leading_semicolons_do_not_hide_double_quoted_strings(harness: Harness, sql: str) -> None:
    harness.sql("CREATE TABLE t(a)")
    assert "no such column" in harness.sql(f";;{sql}").message


@pytest.mark.parametrize("end", ["; -- comment", ";\f"])
def test_statement_with_text_after_semicolon_never_runs(harness: Harness, end: str) -> None:
    """Admission removes such text. APSW would count the parameters after running the statement."""
    transaction = harness.machine.begin_transaction(DEFAULT_SETTINGS)
    assert isinstance(execute(transaction, Statement(f"CREATE TABLE t(a){end}", [1])), Failed)
    assert execute(transaction, "SELECT name FROM sqlite_schema WHERE name = 't'").rows == []
    transaction.roll_back()


def test_insert_into_malformed_table_fails_without_stopping_node(harness: Harness) -> None:
    # The comment, which admission would remove, hides WITHOUT ROWID from SQLite.
    harness.sql("CREATE TABLE t(a INTEGER PRIMARY KEY, CHECK (a <> '\n) --')) WITHOUT ROWID")
    assert isinstance(harness.sql("ALTER TABLE t ADD b --"), Done)
    transaction = ConcurrentTransaction(
        harness.machine.uncommitted, DEFAULT_SETTINGS, ZERO_COUNTERS, None, ConcurrencyStats()
    )
    assert not isinstance(execute(transaction, "INSERT INTO t(b) VALUES (1)"), Done)
    transaction.roll_back()
    assert isinstance(harness.sql("DROP TABLE t"), Done)


def test_failed_reload_after_failed_statement_aborts_transaction(harness: Harness) -> None:
    """An earlier statement of the transaction may have stored a definition that is malformed."""
    harness.script("CREATE TABLE t(a)", "INSERT INTO t VALUES (1), (1)")
    transaction = harness.machine.begin_transaction(DEFAULT_SETTINGS)
    errors = [with_code(apsw.CorruptError("malformed database schema"), apsw.SQLITE_CORRUPT)]

    def fail_once() -> None:
        if errors:
            raise errors.pop()

    harness.machine.statements.state.listeners.append(fail_once)
    assert execute(transaction, "CREATE UNIQUE INDEX i ON t(a)").ended
    assert isinstance(harness.sql("INSERT INTO t VALUES (2)"), Done)


@pytest.mark.parametrize(
    ("definition", "is_allowed"),
    [
        ("(a, b, PRIMARY KEY (a, a COLLATE nocase)) WITHOUT ROWID", False),
        ("(a COLLATE 'rtrim', b, PRIMARY KEY (a, a COLLATE [binary])) WITHOUT ROWID", False),
        ("(a COLLATE nocase, b, PRIMARY KEY (a, a DESC)) WITHOUT ROWID", True),
        ("(a, b, PRIMARY KEY (a, b COLLATE nocase)) WITHOUT ROWID", True),
        ("(a, b, PRIMARY KEY (a, a COLLATE nocase))", True),
    ],
)
def test_table_cannot_store_key_column_twice(
    harness: Harness, definition: str, is_allowed: bool
) -> None:
    result = harness.sql(f"CREATE TABLE keyed {definition}")
    assert isinstance(result, Done) if is_allowed else "list each column once" in result.message
