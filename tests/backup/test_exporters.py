"""Random databases survive `.dump`, `iterdump()`, `backup --sql` and `Connection.backup()`."""

import sqlite3
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import apsw
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

import raftsql
from raftsql_common.tokens import quoted
from raftsql_driver.dumps.export import copy_script
from raftsql_driver.testing import clean
from raftsql_shell.dump import dump
from tests.driver.fake import FakeServer
from tests.support.marks import nightly
from tests.support.nodes import Nodes

# Each shape has three parts: a definition, the INSERT for two random values, and what follows the
# rows. `{t}` stands for a quoted name, and `{u}` for another one.
_INSERT = "INSERT OR IGNORE INTO {t}(a, b) VALUES ({a}, {b})"
_DELETE_FIRST = "DELETE FROM {t} WHERE _rowid_ = 1"
SHAPES = [
    ("CREATE TABLE {t}(a, b)", _INSERT, _DELETE_FIRST),
    ("CREATE TABLE {t}(a TEXT, rowid, b REAL, c AS (typeof(a)) STORED)", _INSERT, _DELETE_FIRST),
    ("CREATE TABLE {t}(a PRIMARY KEY, c AS (1), b BLOB) WITHOUT ROWID", _INSERT, "SELECT 1"),
    (
        "CREATE TABLE {t}(a INT PRIMARY KEY, b NUMERIC); CREATE INDEX {u} ON {t}(b DESC)",
        _INSERT,
        "ANALYZE",
    ),
    (
        "CREATE TABLE {t}(id INTEGER PRIMARY KEY AUTOINCREMENT, a ANY, b ANY) STRICT",
        _INSERT,
        "DELETE FROM {t} WHERE id = (SELECT max(id) FROM {t}); PRAGMA user_version = 7",
    ),
    (
        "CREATE TABLE {t}(id INTEGER PRIMARY KEY, a, b, n DEFAULT 0); CREATE TRIGGER {u}"
        " AFTER INSERT ON {t} BEGIN UPDATE {t} SET n = n + 1; END",
        _INSERT,
        "SELECT 1",
    ),
    ("CREATE TABLE {t}(a, b); CREATE VIEW {u} AS SELECT b FROM {t} -- b\n", _INSERT, "SELECT 1"),
    (
        "CREATE VIRTUAL TABLE {t} USING fts5(a, b UNINDEXED, prefix = '2,3');"
        " INSERT INTO {t}({t}, rank) VALUES ('rank', 'bm25(100.0, 1.0)');"
        " INSERT INTO {t}({t}, rank) VALUES ('secure-delete', 1);"
        " CREATE VIRTUAL TABLE {u} USING fts5vocab({t}, row)",
        "INSERT INTO {t} VALUES ('cat ' || hex({a}), {b})",
        "INSERT INTO {t}(rowid, a) VALUES (90, 'cat cat')",
    ),
    (
        "CREATE TABLE {t}(id INTEGER PRIMARY KEY, a, b);"
        " CREATE VIRTUAL TABLE {u} USING fts5(a, content = {t}, content_rowid = id)",
        "INSERT INTO {t}(a, b) VALUES ('cat ' || hex({a}), {b})",
        "INSERT INTO {u}({u}) VALUES ('rebuild')",
    ),
    (
        "CREATE VIRTUAL TABLE {t} USING rtree(id, low, high, +a, +b)",
        "INSERT INTO {t} VALUES (NULL, 0.1, 2, {a}, {b})",
        _DELETE_FIRST,
    ),
]

# A value is an SQL expression and its parameter. The cast produces text that isn't UTF-8.
VALUES = st.tuples(
    st.just("?"),
    st.none()
    | st.integers(-(2**63), 2**63 - 1)
    | st.floats(allow_nan=False)
    | st.text("a'\"\n\r\0;é\U0001f600 1.")
    | st.binary(),
) | st.tuples(st.just("CAST(? AS TEXT)"), st.binary())

DATABASES = st.lists(
    st.tuples(
        st.sampled_from(SHAPES),
        st.text("aZ_ '\";é-", max_size=3),
        st.lists(st.tuples(VALUES, VALUES), max_size=5),
    ),
    min_size=1,
    max_size=4,
)

HARD_ROWS = [
    (("?", 1), ("?", float("-inf"))),
    (("?", "a\0'\r\n"), ("?", b"\0\xff")),
    (("CAST(? AS TEXT)", b"\xff'"), ("?", 0.1 + 0.2)),
    (("?", -(2**63)), ("?", None)),
]


def create(connection: Any, database: list[Any]) -> None:
    for number, ((definition, insert, last), name, rows) in enumerate(database):
        names = {"t": quoted(f"{name}t{number}"), "u": quoted(f"{name}u{number}")}
        connection.executescript(definition.format(**names))
        for (a, first), (b, second) in rows:
            connection.execute(insert.format(**names, a=a, b=b), (first, second))
        connection.executescript(last.format(**names))


def contents(connection: Any, *, with_rowids: bool = True) -> dict[str, Any]:
    """Return what queries can observe, without using the code that exports."""

    def rows(sql: str, *parameters: Any) -> list[Any]:
        return list(connection.execute(sql, parameters))

    found = {"": rows("SELECT name, sql FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*'")}
    for name, sql in found[""]:
        table = quoted(name)
        columns = [quoted(c) for (c,) in rows("SELECT name FROM pragma_table_info(?)", name)]
        if name.endswith(("_data", "_idx", "_node")) or not columns:
            continue  # The layout of an index may differ.
        has_rowids = not any(word in sql for word in ("WITHOUT ROWID", "VIEW", "fts5vocab"))
        if has_rowids and (with_rowids or sql.startswith("CREATE VIRTUAL")):
            columns.append("_rowid_")
        exact = [f"typeof({c}), iif(typeof({c}) = 'text', CAST({c} AS BLOB), {c})" for c in columns]
        found[name] = rows(f"SELECT {', '.join(exact)} FROM {table}")
        if "fts5(" in sql:
            found[name] += rows(f"SELECT rowid, rank FROM {table}('cat')")
        if "AUTOINCREMENT" in sql:
            found[name] += rows("SELECT seq FROM sqlite_sequence WHERE name = ?", name)
    return {name: sorted(map(repr, values)) for name, values in found.items()}


def loaded(script: str) -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    connection.execute(script).fetchall()
    return connection


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("examples", [10, *nightly(500)])
def test_every_export_recreates_database(nodes: Nodes, examples: int) -> None:
    @settings(max_examples=examples, suppress_health_check=list(HealthCheck))
    @example([(shape, "a '\"", HARD_ROWS) for shape in SHAPES])
    @given(DATABASES)
    def check(database: list[Any]) -> None:
        clean(source)
        create(source, database)
        expected, version = contents(source), source.execute("PRAGMA user_version").fetchall()
        with TemporaryDirectory() as directory:
            text, file = Path(directory, "copy.sql"), Path(directory, "copy.db")
            assert nodes.run("backup", text, "--sql").code == 0
            scripts = [text.read_bytes().decode(), "".join(dump(source, [], pytest.fail))]
            with closing(sqlite3.connect(file)) as target:
                source.backup(target)
            for copy in (*map(loaded, scripts), apsw.Connection(str(file))):
                with closing(copy):
                    assert contents(copy) == expected
                    assert copy.execute("PRAGMA user_version").fetchall() == version
                    assert copy.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        # As in sqlite3, `iterdump()` keeps a rowid only if a column is its alias.
        script, visible = "\n".join(source.iterdump()), contents(source, with_rowids=False)
        assert contents(loaded(script), with_rowids=False) == visible
        clean(source)
        source.executescript(script)
        assert contents(source, with_rowids=False) == visible
        clean(source)
        source.executescript(scripts[1])
        assert contents(source) == expected

    with closing(raftsql.connect(nodes.url, autocommit=True)) as source:
        check()
        clean(source)


@pytest.mark.parametrize("encoding", ["UTF-8", "UTF-16le", "UTF-16be"])
def test_export_reads_every_encoding(encoding: str) -> None:
    """A restored file keeps its encoding."""
    values = ["", "b", "\0é\U0001f600", b"", b"\xff", b"\xff\xfe", b"abc", 1.5, None]
    rows = [(value,) for value in values]
    with closing(loaded(f"PRAGMA encoding = '{encoding}'; CREATE TABLE t(a)")) as source:
        source.executemany("INSERT INTO t VALUES (?)", rows)
        script = "".join(copy_script(source.execute))
    with closing(loaded(script)) as copy:
        assert copy.execute("SELECT a FROM t").fetchall() == rows


def test_iterdump_equals_that_of_sqlite3(monkeypatch: pytest.MonkeyPatch) -> None:
    script = """
        CREATE TABLE z(id INTEGER PRIMARY KEY AUTOINCREMENT, a);
        CREATE TABLE "a b"(a LOUD, rowid, c AS (1));
        CREATE VIEW v AS SELECT a FROM z;
        CREATE INDEX i ON z(a);
        INSERT INTO z(a) VALUES ('it''s'), (x'00ff'), (NULL), (2.5);
        INSERT INTO "a b" VALUES ('quiet', 4);
    """
    with closing(sqlite3.connect(":memory:")) as reference:
        reference.executescript(script)
        expected = list(reference.iterdump())
    monkeypatch.setitem(raftsql.converters, "LOUD", bytes.upper)
    server = FakeServer(1).start()
    try:
        with closing(raftsql.connect(server.url, detect_types=raftsql.PARSE_DECLTYPES)) as source:
            source.executescript(script)
            source.row_factory, source.text_factory = raftsql.dict_row, bytes
            assert list(source.iterdump()) == expected
    finally:
        server.stop()
