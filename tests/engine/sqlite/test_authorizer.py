"""The authorizer: what it allows, what it rejects, and what it observes about a statement."""

from typing import Any

import apsw
import pytest

from raftsql.engine.sqlite.authorizer import Authorizer, authorize_query
from raftsql.sql.allowlist import REJECTED_FUNCTIONS
from raftsql_common.stored_types import Done, ErrorCode, Failed, Settings
from tests.support.engine import Harness

SCHEMA = (
    "CREATE TABLE t(a, b)",
    "CREATE VIRTUAL TABLE words USING fts5(body)",
    "CREATE VIEW seen AS SELECT a FROM t",
)


def observe(sql: str) -> Authorizer:
    """Run a statement, and return the authorizer that observed it."""
    connection = apsw.Connection(":memory:")
    for text in SCHEMA:
        connection.execute(text)
    authorizer = Authorizer(connection)
    connection.authorizer = authorizer.writing
    connection.execute(sql)
    return authorizer


@pytest.mark.parametrize(
    ("sql", "words"),
    [
        ("INSERT INTO t(a) VALUES (sqlite_version())", "build of SQLite"),
        ("INSERT INTO t(a) VALUES (fts5_locale('en', 'x'))", "random bytes"),
        ("SELECT * FROM sqlite_raftsql_position", "system table"),
        ("UPDATE t SET a = (SELECT rootpage FROM sqlite_schema)", "page numbers"),
        ("INSERT INTO t(a) SELECT file FROM pragma_database_list", "differs between nodes"),
        ("ATTACH ':memory:' AS other", "attached databases"),
        ("CREATE TEMP TABLE x(a)", "not replicated"),
        ("CREATE VIRTUAL TABLE x USING dbstat", "page layout"),
        ("PRAGMA cache_size = 5", "cannot be replicated"),
        ("INSERT INTO t(a) SELECT * FROM pragma_integrity_check", "differs between nodes"),
        ("COMMIT", "transaction control"),
        ("SAVEPOINT x", "transaction control"),
        ("INSERT INTO t(a) SELECT block FROM words_data", "internal layout"),
        (
            "INSERT INTO t(a) SELECT block FROM words_data NATURAL FULL JOIN (SELECT 1 AS block)",
            "cannot use words_data",
        ),
    ],
)
def test_rejection_gives_reason(harness: Any, sql: str, words: str) -> None:
    harness.script(*SCHEMA)
    result = harness.sql(sql)
    assert isinstance(result, Failed)
    assert result.error_code is ErrorCode.NONDETERMINISTIC
    assert words in result.message


def test_rejects_access_through_view_or_trigger(harness: Any) -> None:
    harness.script(
        "CREATE TABLE t(a, b)",
        "CREATE VIEW names AS SELECT b AS name FROM t",
        "CREATE VIEW places AS SELECT rootpage FROM sqlite_schema",
        "CREATE TRIGGER x AFTER DELETE ON t BEGIN"
        " INSERT INTO t(a) SELECT rootpage FROM places; END",
    )
    assert not isinstance(harness.sql("INSERT INTO t(a) SELECT name FROM names"), Failed)
    for hidden in ("INSERT INTO t(a) SELECT rootpage FROM places", "DELETE FROM t"):
        assert "page numbers" in harness.sql(hidden).message


def test_observes_statement_properties() -> None:
    insert = observe("INSERT INTO t(a) VALUES (last_insert_rowid())")
    assert (insert.target, insert.uses_counters, insert.changes_schema) == ("t", True, False)
    create = observe("CREATE TABLE u(a)")
    assert (create.changes_schema, create.restructures) == (True, False)
    drop = observe("DROP VIEW seen")
    assert (drop.changes_schema, drop.restructures) == (True, True)


def test_start_resets_observations() -> None:
    authorizer = observe("DROP VIEW seen")
    authorizer.start()
    assert (authorizer.changes_schema, authorizer.restructures, authorizer.target) == (
        False,
        False,
        None,
    )
    assert authorizer.rejection is None


def test_denies_unless_statement_is_declared_internal() -> None:
    authorizer = Authorizer(apsw.Connection(":memory:"))
    attach = (apsw.SQLITE_ATTACH, "other.db", None, None, None)
    assert authorizer.writing(*attach) == apsw.SQLITE_DENY
    with authorizer.disabled():
        assert authorizer.writing(*attach) == apsw.SQLITE_OK
    assert authorizer.writing(*attach) == apsw.SQLITE_DENY


def test_writer_checks_statements_between_and_inside_transactions(harness: Any) -> None:
    machine = harness.machine
    for step in (
        machine.reconnect,
        machine.begin,
        machine.roll_back,
        lambda: harness.script(*SCHEMA),
    ):
        step()
        with pytest.raises(apsw.AuthError):
            machine.connection.execute("DELETE FROM sqlite_raftsql_facts", can_cache=False)


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM sqlite_raftsql_facts",
        "ATTACH ':memory:' AS other",
        "SELECT load_extension('x')",
        "PRAGMA query_only = OFF",
    ],
)
def test_reader_denies_system_tables_and_side_effects(sql: str) -> None:
    connection = apsw.Connection(":memory:")
    connection.execute("CREATE TABLE t(a)")
    connection.config(apsw.SQLITE_DBCONFIG_WRITABLE_SCHEMA, 1)
    connection.execute("CREATE TABLE sqlite_raftsql_facts(name)")
    connection.authorizer = lambda action, first, second, schema, _: authorize_query(
        action, first or "", second, schema
    )
    assert connection.execute("SELECT name, rootpage FROM sqlite_schema").fetchall()
    with pytest.raises((apsw.AuthError, apsw.SQLError), match=r"not authorized|prohibited|denied"):
        connection.execute(sql)


# `harness` does not run the validator, so these tests show what happens if sqlglot cannot parse a
# statement.

HIDING_PLACES = [
    ("INSERT INTO t(a) VALUES ({})",),
    ("CREATE TABLE x AS SELECT {}",),
    ("CREATE TABLE x(a, b DEFAULT ({}))", "INSERT INTO x(a) VALUES (1)"),
    ("CREATE TABLE x(a CHECK ({} IS NOT 0))", "INSERT INTO x VALUES (1)"),
    ("CREATE TABLE x(a, b AS ({}) STORED)", "INSERT INTO x VALUES (1)"),
    ("ALTER TABLE t ADD c DEFAULT ({})", "INSERT INTO t(a) VALUES (1)"),
    ("ALTER TABLE t ADD c CHECK ({} IS NOT 0)", "INSERT INTO t(a) VALUES (1)"),
    ("ALTER TABLE t ADD c AS ({})", "INSERT INTO t(a) VALUES (1)", "UPDATE t SET a = c"),
    ("CREATE INDEX i ON t(a) WHERE {}", "INSERT INTO t(a) VALUES (1)"),
    ("CREATE VIEW v AS SELECT {} AS c", "INSERT INTO t(a) SELECT c FROM v"),
    ("CREATE TRIGGER g DELETE ON t WHEN {} BEGIN SELECT 1; END", "DELETE FROM t"),
    ("CREATE TRIGGER g DELETE ON t BEGIN SELECT {}; END", "DELETE FROM t"),
    (
        "CREATE VIEW v AS SELECT 1 AS id, {} AS c",
        "CREATE VIRTUAL TABLE f USING fts5(c, content = v, content_rowid = id)",
        "INSERT INTO t(a) SELECT c FROM f",
    ),
]


@pytest.mark.parametrize("script", HIDING_PLACES, ids=lambda script: script[0])
def test_backstop_rejects_function(harness: Any, script: tuple[str, ...]) -> None:
    harness.sql("CREATE TABLE t(a, b)")
    for name in sorted(REJECTED_FUNCTIONS):
        for arguments in ("", "1", "1, 'a'"):
            call = f"{name}({arguments})"
            assert isinstance(harness.script(*(sql.format(call) for sql in script)), Failed), call
    assert isinstance(harness.script(*(sql.format("abs(1)") for sql in script)), Done)


@pytest.mark.parametrize(
    "query",
    [
        "SELECT name FROM (SELECT * FROM sqlite_schema)",
        "SELECT rootpage FROM sqlite_schema FULL JOIN (SELECT 0 AS rootpage) USING (rootpage)",
        "SELECT name FROM pages NATURAL JOIN sqlite_schema",
        "SELECT 1 FROM (SELECT 1 AS pageno) NATURAL JOIN dbstat",
        "SELECT 1 FROM (SELECT 1 AS page_count) NATURAL JOIN pragma_page_count",
    ],
)
def test_backstop_rejects_table(harness: Any, query: str) -> None:
    harness.script(
        "CREATE TABLE t(a)", "CREATE TABLE pages(rootpage)", 'CREATE VIEW "" AS SELECT 1'
    )
    for script in (
        [f"INSERT INTO t {query}"],
        [f"CREATE VIEW v AS {query}", "INSERT INTO t SELECT 1 FROM v"],
        [f"CREATE TRIGGER g DELETE ON t BEGIN INSERT INTO t {query}; END", "DELETE FROM t"],
    ):
        failed = harness.script(*script)
        assert isinstance(failed, Failed), script
        assert failed.error_code is ErrorCode.NONDETERMINISTIC


def test_unknown_function_in_default_fails_only_inserts_that_need_it(harness: Harness) -> None:
    harness.script("CREATE TABLE d(a, b DEFAULT (missing()))", "INSERT INTO d VALUES (1, 2)")
    for sql in ("UPDATE d SET a = b", "CREATE INDEX i ON d(b)", "DELETE FROM d WHERE b = 3"):
        assert isinstance(harness.sql(sql), Done), sql
    assert isinstance(harness.sql("INSERT INTO d(a) VALUES (3)"), Failed)
    assert harness.rows("SELECT * FROM d") == [(2, 2)]


def test_rejects_unlisted_function_in_default(harness: Harness) -> None:
    assert isinstance(harness.sql("CREATE TABLE d(a DEFAULT (verify_checksum(x'00')))"), Failed)


def test_write_cannot_read_table_list(harness: Harness) -> None:
    harness.sql("CREATE TABLE sizes(ncol)")
    result = harness.sql("INSERT INTO sizes SELECT ncol FROM pragma_table_list")
    assert isinstance(result, Failed)
    assert "differs between nodes" in result.message


def test_trigger_of_cascading_drop_cannot_read_rootpage(harness: Harness) -> None:
    harness.script(
        "CREATE TABLE parent(id INTEGER PRIMARY KEY)",
        "CREATE TABLE child(id REFERENCES parent ON DELETE CASCADE)",
        "CREATE TABLE pages(number)",
        "CREATE TRIGGER r AFTER DELETE ON child"
        " BEGIN INSERT INTO pages SELECT r FROM (SELECT rootpage AS r FROM sqlite_master); END",
        "INSERT INTO parent VALUES (1)",
        "INSERT INTO child VALUES (1)",
    )
    cascades = Settings.FOREIGN_KEYS | Settings.EXPLICIT_FOREIGN_KEYS
    result = harness.sql("DROP TABLE parent", settings=cascades)
    assert isinstance(result, Failed)
    assert "rootpage" in result.message
