"""Definitions at the edge of SQLite's limits must not stop a node."""

import itertools
import tracemalloc
from unittest.mock import patch

import apsw
import pytest

from raftsql.backup.files import find_file_corruption
from raftsql.engine import changes
from raftsql.engine.files.checksum import checksum_file
from raftsql.engine.queries.inline_reader import InlineReader
from raftsql.engine.queries.reader import ConnectionCounters
from raftsql.engine.sqlite import definitions
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.engine.statements import interrupt, kept_memory, schema_rules, schema_state
from raftsql.sql.commands import CommandKind
from raftsql.sql.request_checks import statement_info
from raftsql_common.stored_types import Done, Failed, Settings
from raftsql_common.tokens import Token, tokenize
from tests.support.engine import TIMED_OUT, Harness, execute, is_inline

pytestmark = pytest.mark.slow

COLUMNS = ", ".join(f"c{n}" for n in range(2_000))


def nested(table: str) -> str:
    return "SELECT * FROM (" * 300 + f"SELECT * FROM {table}" + ")" * 300


def test_rejects_deep_chain_of_common_table_expressions() -> None:
    chain = ", ".join(f"a{n + 1} AS ({nested(f'a{n}')})" for n in range(10))
    assert "nested too deeply" in statement_info(f"WITH {chain} SELECT * FROM a10").message


def test_accepts_long_list_of_rows() -> None:
    assert not statement_info("INSERT INTO t VALUES (1, 1)" + ", (1, TRUE)" * 20_000).message


def test_rejects_deeply_nested_compound_queries() -> None:
    def compounds(levels: int) -> str:
        return "SELECT * FROM (" * levels + "t" + (")" + " UNION ALL SELECT 1, 1" * 499) * levels

    assert not statement_info(compounds(2)).message
    assert "nested too deeply" in statement_info(compounds(10)).message


def test_long_statements_are_not_deep() -> None:
    rows, cases = ", ".join(["(1, 2)"] * 5_000), "WHEN 1 THEN 2 " * 5_000
    sql = f"WITH a AS (VALUES {rows}) SELECT CASE column1 {cases} END FROM a"
    assert statement_info(sql).message == ""


@pytest.mark.parametrize("first", ["sqlite_schema", "v10"], ids=["chain", "cycle"])
def test_rejects_deep_chain_of_views(harness: Harness, first: str) -> None:
    views = [f"CREATE VIEW v{n + 1} AS {nested(f'v{n}' if n else first)}" for n in range(10)]
    assert isinstance(harness.script(*views[:5]), Done)
    assert "nested too deeply" in harness.script(*views[5:]).message


def test_rejects_deep_chain_of_generated_columns(harness: Harness) -> None:
    columns = [f"ALTER TABLE t ADD c{n + 1} AS (c{n}{' + 1' * 900})" for n in range(6)]
    assert "nested too deeply" in harness.script("CREATE TABLE t(c0)", *columns).message


def test_full_text_content_is_compiled_before_it_is_logged(harness: Harness) -> None:
    tables = [f"CREATE VIRTUAL TABLE {name} USING fts5(a, content=v)" for name in "fg"]
    harness.script("CREATE VIEW v AS SELECT 1 a", *tables)
    views = [f"CREATE VIEW v{n + 1} AS SELECT a + a AS a FROM v{n}" for n in range(3)]
    compiled: list[object] = []
    harness.machine.connection.exec_trace = lambda _, sql, __: compiled.append(sql) or True
    harness.script(
        "DROP VIEW v", "CREATE VIEW v0 AS SELECT 1 a", *views, "CREATE VIEW v AS SELECT a FROM v3"
    )
    assert compiled.count('EXPLAIN SELECT * FROM main."v"') == len(tables)


def test_checksum_covers_table_with_most_columns(harness: Harness) -> None:
    harness.script(f"CREATE TABLE t({COLUMNS})", "INSERT INTO t(c0) VALUES (CAST(x'ff' AS TEXT))")
    before = checksum_file(harness.path)
    harness.sql("UPDATE t SET c1999 = 1")
    assert checksum_file(harness.path) != before


def test_watch_does_not_copy_definition_for_each_column(harness: Harness) -> None:
    comment = "x" * 500_000
    harness.sql(f"CREATE TABLE t(/*{comment}*/ {COLUMNS})")
    tracemalloc.start()
    try:
        harness.apply(harness.log.append(CommandKind.WATCH, None))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 100 * len(comment)


def test_names_of_lost_tables_do_not_add_up(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "MAX_ENTRY_BYTES", 1_000)
    since = harness.log.append(CommandKind.WATCH, None)
    harness.apply(since)
    harness.script(*(f"CREATE TABLE t{n}{'x' * 900}(a)" for n in range(10)))
    assert harness.rows("SELECT max(length(content)) < 2000 FROM sqlite_raftsql_history") == [(1,)]
    connection = open_connection(harness.path, ConnectionKind.SERVICE)
    page = changes.changes_since(connection, since.index, changes.ChangeFilter(("other",)), None)
    connection.close()
    assert isinstance(page, Failed)


def test_join_does_not_reveal_file_path() -> None:
    sql = "SELECT file FROM pragma_database_list NATURAL FULL JOIN (SELECT 1 file)"
    assert "path" in statement_info(sql).message


def test_vacuum_skips_table_whose_generated_columns_expand_too_much(harness: Harness) -> None:
    doubling = [f"ALTER TABLE t ADD c{n + 1} AS (c{n} + c{n})" for n in range(14)]
    copies = [f"ALTER TABLE t ADD d{n} AS (c14)" for n in range(40)]
    harness.script("CREATE TABLE t(c0)", *doubling, *copies)
    assert harness.sql("VACUUM").message == "out of memory"
    assert harness.sql("CREATE TABLE other(a)").changes == -1


def doubling_query(levels: int) -> str:
    """Return a query whose expression doubles with each subquery that SQLite flattens."""
    return "SELECT a + a AS a FROM (" * levels + "SELECT a FROM t" + ")" * levels


@pytest.mark.parametrize(
    "query",
    [
        doubling_query(16),
        "SELECT " + "(SELECT " * 3 + "1" + f" x WHERE x{' + x' * 40})" * 3,
        "SELECT length(max(" + ", ".join(["randomblob(1000000)"] * 20) + "))",
    ],
    ids=["subqueries", "aliases", "values"],
)
def test_leader_limits_memory_of_write(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    harness.sql("CREATE TABLE t(a)")
    monkeypatch.setattr(interrupt, "MAX_MEMORY_BYTES", 4 << 20)
    assert harness.sql(f"INSERT INTO t {query}").code == apsw.SQLITE_NOMEM
    assert harness.sql("INSERT INTO t VALUES (1)").changes == 1


def test_replay_has_no_memory_limit(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    entry = harness.log.script("CREATE TABLE t(a)", "INSERT INTO t VALUES (randomblob(2000000))")
    monkeypatch.setattr(interrupt, "MAX_MEMORY_BYTES", 1 << 20)
    assert harness.apply(entry).changes == 1


def test_large_programs_do_not_add_up_in_statement_cache(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    doubling = ", ".join(f"c{n + 1} AS (c{n} + c{n})" for n in range(15))
    harness.apply(harness.log.sql(f"CREATE TABLE t(c0, {doubling})"))
    writes = [f"INSERT INTO t(c0) SELECT c15 + {n} FROM t" for n in range(5)]
    before = apsw.memory_used()
    entry = harness.log.script(*writes, *writes)
    assert apsw.memory_used() - before < 2 << 20

    monkeypatch.setattr(kept_memory, "BLOATED_BYTES", 1 << 20)
    harness.machine.interrupter.kept_memory.reset()
    follower = harness.machine.connection
    with patch.object(harness.machine, "reconnect") as reconnect:  # It would empty the cache.
        harness.apply(entry)
    cached = {each["query"] for each in follower.cache_stats(True)["entries"]}
    assert len(cached.intersection(writes)) == 1
    reconnect.assert_called()


def test_large_parameter_does_not_keep_statement_out_of_cache(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    sql = "INSERT INTO t VALUES (?)"
    harness.sql(sql, [bytes(3 << 20)])
    harness.sql(sql, [1])
    assert not harness.machine.statements.compiler.cache[sql].is_large


def test_full_text_content_that_needs_too_much_memory_is_not_logged(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    fts5 = "CREATE VIRTUAL TABLE f USING fts5(a, content=v)"
    harness.script("CREATE TABLE t(a)", "CREATE VIEW v AS SELECT 1 a", fts5)
    monkeypatch.setattr(interrupt, "MAX_MEMORY_BYTES", 4 << 20)
    result = harness.script("DROP VIEW v", f"CREATE VIEW v AS {doubling_query(16)}")
    assert result.code == apsw.SQLITE_NOMEM


def test_short_program_that_is_expensive_to_compile_is_not_inline(harness: Harness) -> None:
    harness.script("CREATE TABLE t(a)", "CREATE TABLE u(a)")
    one_row = doubling_query(15).replace("FROM t", "FROM t WHERE rowid = 1")
    sql = f"INSERT INTO u SELECT true OR a FROM ({one_row})"
    for _ in range(3):
        assert isinstance(harness.sql(sql), Done)
    assert not is_inline(harness.machine, sql)


def test_backup_check_skips_table_whose_generated_columns_expand_too_much(harness: Harness) -> None:
    doubling = [f"ALTER TABLE t ADD c{n + 1} AS (c{n} + c{n})" for n in range(14)]
    copies = [f"ALTER TABLE t ADD d{n} INTEGER AS (c14)" for n in range(100)]
    harness.script("CREATE TABLE t(c0)", *doubling, *copies)
    harness.machine.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
    apsw.memory_high_water(reset=True)
    assert find_file_corruption(harness.path) == ""
    assert apsw.memory_high_water() - apsw.memory_used() < 64 << 20


def test_compiled_full_text_contents_do_not_add_up(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schema_state, "MAX_CONTENT_BYTES", 4 << 20)
    doubling = ", ".join(f"c{n + 1} AS (c{n} + c{n})" for n in range(12))
    tables = [f"CREATE VIRTUAL TABLE f{n} USING fts5(c12, content=t)" for n in range(8)]
    assert isinstance(harness.script(f"CREATE TABLE t(c0, {doubling})", tables[0]), Done)
    assert "too complex" in harness.script(*tables[1:]).message


def test_definitions_do_not_add_up_in_memory(harness: Harness) -> None:
    """SQLite copies a window's definition for each window that extends it."""
    windows = ", ".join(f"w{n} AS (w)" for n in range(200))
    query = f"SELECT 1 WINDOW w AS (PARTITION BY {COLUMNS}), {windows}"
    assert isinstance(harness.sql(f"CREATE VIEW a AS {query}"), Done)
    assert "schema is too large" in harness.sql(f"CREATE VIEW b AS {query}").message
    assert isinstance(harness.script("DROP VIEW a", f"CREATE VIEW b AS {query}"), Done)


def test_schema_that_is_slow_to_parse_can_only_shrink(harness: Harness) -> None:
    harness.script("CREATE TABLE a(x)", "CREATE TABLE b(x)", "ANALYZE")
    harness.machine.cpu_clock = itertools.count(step=schema_state.MAX_PARSE_SECONDS + 1).__next__
    for sql in (
        "CREATE TABLE c(x)",
        "ALTER TABLE a ADD y",
        "INSERT INTO sqlite_stat1 DEFAULT VALUES",
    ):
        assert "too complex" in harness.sql(sql).message
    for sql in "INSERT INTO a VALUES (1)", "DROP TABLE b":
        assert isinstance(harness.sql(sql), Done)


def test_rejects_virtual_table_that_is_slow_to_initialize(harness: Harness) -> None:
    statements: list[str] = []
    harness.machine.connection.exec_trace = lambda _, sql, __: statements.append(sql) or True
    harness.machine.cpu_clock = lambda: 10 * sum('FROM "slow"' in sql for sql in statements)
    assert isinstance(harness.sql("CREATE VIRTUAL TABLE fast USING fts5(a)"), Done)
    assert "too complex" in harness.sql("CREATE VIRTUAL TABLE slow USING fts5(a)").message


def test_text_of_definitions_does_not_add_up(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schema_rules, "MAX_SCHEMA_CHARACTERS", 50_000)
    columns = f"(/*{'x' * 30_000}*/ x)"
    assert isinstance(harness.sql(f"CREATE TABLE a{columns}"), Done)
    assert "schema is too large" in harness.sql(f"CREATE TABLE b{columns}").message


@pytest.mark.parametrize("stat", ["'1' FROM (VALUES (1), (2))", "zeroblob(50000)"])
@pytest.mark.parametrize("in_trigger", [False, True], ids=["statement", "trigger"])
def test_statistics_do_not_add_up(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, stat: str, in_trigger: bool
) -> None:
    monkeypatch.setattr(schema_rules, "MAX_STATISTICS_ROWS", 2)
    monkeypatch.setattr(schema_rules, "MAX_SCHEMA_CHARACTERS", 50_000)
    sql = f"INSERT INTO sqlite_stat1 SELECT 't', NULL, {stat}"
    created = harness.script(
        "CREATE TABLE t(a)",
        "ANALYZE",
        "INSERT INTO sqlite_stat1 VALUES ('t', NULL, '5')",
        f"CREATE TRIGGER grow AFTER INSERT ON t BEGIN {sql}; END",
    )
    assert isinstance(created, Done)
    failed = harness.sql("INSERT INTO t VALUES (1)" if in_trigger else sql)
    assert "sqlite_stat1 cannot have more" in failed.message


@pytest.mark.parametrize(
    "sql", ["INSERT OR FAIL INTO sqlite_stat1(rowid) VALUES (7), (8), (8)", "DROP TABLE parent"]
)
def test_failed_statement_cannot_keep_too_many_statistics(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, sql: str
) -> None:
    monkeypatch.setattr(schema_rules, "MAX_STATISTICS_ROWS", 1)
    harness.script(
        "CREATE TABLE parent(id PRIMARY KEY)",
        "CREATE TABLE child(id REFERENCES parent ON DELETE CASCADE)",
        "ANALYZE",
        "INSERT INTO parent VALUES (1)",
        "INSERT INTO child VALUES (1)",
        "CREATE TRIGGER grow AFTER DELETE ON child BEGIN"
        " INSERT INTO sqlite_stat1(tbl) VALUES ('a'), ('b'); SELECT RAISE(FAIL, 'stop'); END",
    )
    failed = harness.sql(sql, settings=Settings.FOREIGN_KEYS | Settings.EXPLICIT_FOREIGN_KEYS)
    assert failed.code & 0xFF == apsw.SQLITE_CONSTRAINT
    assert harness.rows("SELECT * FROM sqlite_stat1") == []


@pytest.mark.parametrize("module", ["rtree", "rtree_i32", "geopoly"])
def test_many_rtrees_lower_the_limit_on_statistics(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, module: str
) -> None:
    monkeypatch.setattr(schema_rules, "MAX_STATISTICS_ROWS", 2)
    monkeypatch.setattr(schema_rules, "MAX_STATISTICS_SCANS", 1)
    first, second = (f"CREATE VIRTUAL TABLE {name} USING {module}(a, b, c)" for name in "rs")
    fill = "INSERT INTO sqlite_stat1(tbl) VALUES ('a'), ('b')"
    assert isinstance(harness.script("ANALYZE sqlite_schema", first, fill), Done)
    assert "sqlite_stat1 cannot have more than 1 " in harness.sql(second).message
    assert isinstance(harness.script("DELETE FROM sqlite_stat1", second), Done)
    assert "sqlite_stat1 cannot have more than 1 " in harness.sql(fill).message


def test_tokens_of_definitions_do_not_add_up(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schema_rules, "MAX_SCHEMA_TOKENS", 5_000)
    columns = f"(x {'word ' * 3_000})"
    assert isinstance(harness.sql(f"CREATE TABLE a{columns}"), Done)
    assert "schema is too large" in harness.sql(f"CREATE TABLE b{columns}").message
    assert isinstance(harness.script("DROP TABLE a", f"CREATE TABLE b{columns}"), Done)


def test_shared_full_text_content_is_checked_once(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A view can name 60,000 tables, and hundreds of full-text tables can share that view."""
    harness.script(*(f"CREATE VIRTUAL TABLE f{n} USING fts5(a, content=v)" for n in range(3)))
    checked: list[str] = []
    monkeypatch.setattr(schema_rules, "table_rejection", lambda name, **_: checked.append(name))
    assert isinstance(harness.sql("CREATE VIEW v AS SELECT a FROM source"), Done)
    assert checked.count("SOURCE") == 1


def test_timeout_interrupts_compiling_of_full_text_contents(harness: Harness) -> None:
    harness.script(*(f"CREATE VIRTUAL TABLE f{n} USING fts5(a, content=v)" for n in range(3)))
    transaction = harness.machine.begin_transaction(Settings(0))
    compiled: list[str] = []

    def record(_: apsw.Cursor, sql: str, __: object) -> bool:
        if sql.startswith('EXPLAIN SELECT * FROM main."v"'):
            compiled.append(sql)
        return True

    harness.machine.connection.exec_trace = record
    sql = "CREATE VIEW v AS SELECT 1 AS a"
    result = execute(transaction, sql, check=lambda: TIMED_OUT if compiled else None)
    assert result.code == apsw.SQLITE_INTERRUPT
    assert len(compiled) == 1


def test_alter_table_cannot_extend_definition_without_limit(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schema_rules, "MAX_TOKENS", 150)
    long_type = "word " * 100
    assert isinstance(harness.sql(f"CREATE TABLE t(a {long_type})"), Done)
    assert "tokens" in harness.sql(f"ALTER TABLE t ADD b {long_type}").message


@pytest.fixture
def tokenized(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The definitions that have been analyzed."""
    texts: list[str] = []

    def record(sql: str) -> list[Token]:
        texts.append(sql)
        return tokenize(sql)

    monkeypatch.setattr(definitions, "tokenize", record)
    return texts


def test_schema_change_analyzes_only_new_definitions(
    harness: Harness, tokenized: list[str]
) -> None:
    texts = ["CREATE TABLE first(changes, b AS (1))", "CREATE VIEW second AS SELECT b FROM first"]
    for sql in texts:
        harness.sql(sql)
    harness.machine.reconnect()
    harness.sql("DROP VIEW second")
    assert tokenized.count(texts[1]) == 1
    before = len(tokenized)
    harness.sql("CREATE VIEW third AS SELECT 3")
    assert tokenized[before:] == ["CREATE VIEW third AS SELECT 3"]


def test_timeout_interrupts_analysis_of_schema(harness: Harness, tokenized: list[str]) -> None:
    harness.script("CREATE TABLE t(a)", *(f"CREATE VIEW v{n} AS SELECT a FROM t" for n in range(9)))
    transaction = harness.machine.begin_transaction(Settings(0))

    def renamed() -> int:
        return sum('"renamed"' in sql for sql in tokenized)

    sql = "ALTER TABLE t RENAME TO renamed"
    result = execute(transaction, sql, check=lambda: TIMED_OUT if renamed() else None)
    assert result.code == apsw.SQLITE_INTERRUPT
    assert renamed() == 1
    assert isinstance(harness.sql("INSERT INTO t VALUES (1)"), Done)


@pytest.mark.parametrize("sql", ["PRAGMA table_list", "SELECT * FROM pragma_table_list"])
def test_timeout_stops_table_list_from_compiling_views(harness: Harness, sql: str) -> None:
    """Compiling one view can take a second, and SQLite doesn't check for interrupts meanwhile."""
    views = [f"CREATE VIEW v{n} AS SELECT a FROM t" for n in range(9)]
    harness.script("CREATE TABLE t(a)", *views)
    transaction, compiled = harness.machine.begin_transaction(Settings(0)), set()
    authorize = harness.machine.authorizer.writing

    def record(action: int, *names: str | None) -> int:
        if action == apsw.SQLITE_READ and names[0] == "t":
            compiled.add(names[3])
        return authorize(action, *names)

    harness.machine.connection.authorizer = record
    result = execute(transaction, sql, check=lambda: TIMED_OUT if compiled else None)
    assert result.code == apsw.SQLITE_INTERRUPT
    assert len(compiled) == 1


@pytest.mark.parametrize("name", ["v", "'V'", ", , v", "v w"])
@pytest.mark.parametrize("order", [1, -1], ids=["view_first", "view_last"])
def test_rejects_vocabulary_of_view(harness: Harness, name: str, order: int) -> None:
    """A long chain of views and fts5vocab tables would overflow the stack."""
    view = "v w" if name == "v w" else "v"
    statements = [
        f'CREATE VIEW "{view}" AS SELECT 1',
        f"CREATE VIRTUAL TABLE terms USING fts5vocab({name}, row)",
    ]
    assert "cannot refer to the view" in harness.script(*statements[::order]).message


def test_vocabulary_allows_views_with_similar_names(harness: Harness) -> None:
    result = harness.script(
        "CREATE VIRTUAL TABLE docs_text USING fts5(a)",
        "CREATE VIRTUAL TABLE terms USING fts5vocab(docs_text, instance)",
        "CREATE VIEW docs AS SELECT * FROM terms",
        "CREATE VIEW instance AS SELECT 1",
    )
    assert isinstance(result, Done)


@pytest.mark.parametrize(
    ("columns", "indexes", "runs_inline"),
    [
        (", UNIQUE (a)" * 20, ["(a)"] * 20, True),
        (", UNIQUE (a)" * 200, [], False),
        (f", {'b' * 9_000}", [], False),
        ("", ["(a)"] * 130, False),
        ("", [f"(a) WHERE a{' OR a' * 500}"], False),
    ],
    ids=["small", "many constraints", "long name", "many indexes", "long condition"],
)
def test_event_loop_does_not_plan_query_of_large_table(
    harness: Harness, columns: str, indexes: list[str], runs_inline: bool
) -> None:
    created = [f"CREATE INDEX i{number} ON t{each}" for number, each in enumerate(indexes)]
    assert isinstance(harness.script(f"CREATE TABLE T(a{columns})", *created), Done)
    reader = InlineReader(harness.path, lambda: 0.0)
    reader.pin_schema()
    result = reader.try_read("SELECT a FROM t", None, ConnectionCounters(), None, 10)
    reader.close()
    assert (result is not None) is runs_inline


def test_event_loop_does_not_analyze_large_schema(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    reader = InlineReader(harness.path, lambda: 0.0)

    def runs_inline() -> bool:
        reader.pin_schema()
        result = reader.try_read("SELECT a FROM t", None, ConnectionCounters(), None, 10)
        reader.end_transaction()
        return result is not None

    assert runs_inline()
    harness.sql(f"CREATE TABLE large(/*{'x' * 600_000}*/ a)")
    assert not runs_inline()
    harness.sql("DROP TABLE large")
    assert runs_inline()
    reader.close()
