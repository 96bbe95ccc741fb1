"""Queries that need a Python function, an aggregate, a collation or the local time zone."""

import asyncio
import importlib
import math
import re
import sqlite3
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import apsw
import pytest

import raftsql
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.connection.blocking import Connection
from raftsql_driver.functions import copy
from raftsql_driver.in_process import apsw_check
from raftsql_driver.redirect import connection as redirected
from tests.driver.fake import FakeServer
from tests.support.nodes import Nodes
from tests.support.waiting import wait_until

SCHEMA = """
    CREATE TABLE person(
        id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT COLLATE NOCASE NOT NULL, born DATE,
        city TEXT, photo BLOB NOT NULL CHECK (length(photo) > 0), height REAL
    );
    CREATE INDEX person_city ON person(city DESC, born);
    CREATE TABLE town(city TEXT PRIMARY KEY, size INT NOT NULL, flag BLOB NOT NULL)
        STRICT, WITHOUT ROWID;
    CREATE TABLE "odd ""name\"""(rowid, a UNIQUE, b AS (a * 2), c AS (a + 1) STORED);
    CREATE INDEX odd ON "odd ""name\"""(-a) WHERE a > 0;
    CREATE VIEW resident AS SELECT name, size FROM person JOIN town USING (city);
    CREATE VIEW small AS SELECT id, lower(name) AS name FROM person;
    CREATE VIEW smaller AS SELECT name FROM small;
    INSERT INTO person VALUES
        (3, 'Ada', '1815-12-10', 'London', x'01', 1),
        (7, 'ÉMILIE', '1706-12-17', 'Paris', x'02', 1.6),
        (9, 'ada', NULL, 'Oslo', x'03', NULL);
    INSERT INTO town VALUES ('Paris', 2, x''), ('London', 9, x''), ('Rome', 3, x'');
    INSERT INTO "odd ""name\"""(_rowid_, rowid, a) VALUES (5, 'x', 1), (-1, 'y', 4);
"""

QUERIES = [
    "SELECT shout('a'), shout(:word)",
    "SELECT shout(name), * FROM person",
    "SELECT shout(name) FROM person WHERE name = 'ADA' AND id > '3'",
    "SELECT shout(name) FROM person WHERE city > 'A' LIMIT 2",
    "SELECT shout(count(*)) FROM main.PERSON",
    "SELECT shout(name), size FROM person NATURAL JOIN town",
    "SELECT shout(name), size FROM resident",
    "SELECT shout(city) FROM town",
    'SELECT shout(rowid), oid, b, c FROM "odd ""name"""',
    "WITH town(a) AS (SELECT shout(height) FROM person) SELECT * FROM town",
    "SELECT shout(value) FROM person, json_each(json_array(person.id, name))",
    "SELECT born, shout(id) FROM person UNION ALL SELECT shout(1), 2 WHERE 0",
    "SELECT CAST(born AS TEXT), coalesce(born, shout(1)), born FROM person",
    'SELECT shout(id) AS "a [date]" FROM person WHERE 0',
    "SELECT add_up(id), typeof(max(height)) FROM person",
    "SELECT add_up(id), moving(id) FROM person WHERE 0",
    "SELECT moving(id) OVER (ORDER BY id ROWS 1 PRECEDING) FROM person",
    "SELECT city FROM town ORDER BY city COLLATE backward",
    "SELECT shout(last_insert_rowid()), changes()",
    "SELECT lower(name) FROM person",
    "SELECT * FROM smaller",
    "SELECT * FROM 'small'",
    "SELECT name FROM person WHERE name REGEXP 'a'",
]

ENDLESS = "WITH n(i) AS (SELECT shout(1) UNION ALL SELECT i FROM n) SELECT count(*) FROM n"


class Sum:
    total = 0

    def step(self, value: int) -> None:
        self.total += value

    def inverse(self, value: int) -> None:
        self.total -= value

    def value(self) -> int:
        return self.total

    finalize = value


def shout(value: object) -> str:
    return f"{value}!".upper()


def register(connection: Any) -> None:
    connection.create_function("shout", 1, shout)
    connection.create_aggregate("add_up", 1, Sum)
    connection.create_window_function("moving", 1, Sum)
    connection.create_collation("backward", lambda a, b: (a < b) - (a > b))
    connection.create_function("lower", 1, str.lower, deterministic=True)
    connection.create_function("regexp", 2, lambda pattern, text: bool(re.match(pattern, text)))


def assert_same_results(url: str, *statements: str) -> None:
    """Run `statements` and then all queries, both on sqlite3 and through the driver."""
    options = {"detect_types": sqlite3.PARSE_DECLTYPES | sqlite3.PARSE_COLNAMES}
    with (
        closing(sqlite3.connect(":memory:", **options)) as plain,
        closing(redirected.connect(redirected.RedirectTarget(url), "app.db", **options)) as ours,
    ):
        for connection in (plain, ours):
            connection.executescript(SCHEMA)
            register(connection)
            for sql in statements:
                connection.execute(sql)
        for sql in QUERIES:
            actual, expected = (each.execute(sql, {"word": "b"}) for each in (ours, plain))
            assert repr(actual.fetchall()) == repr(expected.fetchall()), sql
            assert [c[0] for c in actual.description] == [c[0] for c in expected.description], sql


@pytest.fixture(autouse=True)
def date_converter(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("DATE", "TEXT"):
        monkeypatch.setitem(sqlite3.converters, name, lambda data, name=name: (name, data))


@pytest.fixture
def people(connection: Connection) -> Connection:
    connection.executescript(SCHEMA)
    register(connection)
    return connection


def test_results_match_sqlite3(server: FakeServer) -> None:
    assert_same_results(server.url, "DELETE FROM town WHERE size = 3", "COMMIT")


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.parametrize("begin", ["BEGIN IMMEDIATE", "SELECT 1"])
def test_results_match_sqlite3_on_real_nodes(nodes: Nodes, begin: str) -> None:
    write = "INSERT INTO person(name, city, photo) VALUES ('Grace', 'Rome', x'04')"
    assert_same_results(nodes.url, begin, write, *["COMMIT"] * (begin == "SELECT 1"))


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["DEFERRED", "CONCURRENT"])
def test_query_takes_part_in_conflict_detection(nodes: Nodes, mode: Any) -> None:
    with closing(raftsql.connect(nodes.url)) as one, closing(raftsql.connect(nodes.url)) as other:
        other.executescript("CREATE TABLE t(a); INSERT INTO t VALUES (1)")
        register(one)

        def copy_row(*interference: str) -> Any:
            with one.transaction(mode):
                row = one.execute("SELECT add_up(a) FROM t").fetchone()
                for sql in interference:
                    other.executescript(sql)
                one.execute("INSERT INTO t VALUES (?)", row)
                return one.execute("SELECT add_up(a) FROM t").fetchone()

        assert copy_row() == (2,)
        with pytest.raises(raftsql.SerializationFailure):
            copy_row("UPDATE t SET a = 5")


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.parametrize("commits", [False, True])
def test_copies_rows_of_many_pages(nodes: Nodes, commits: bool) -> None:
    with closing(raftsql.connect(nodes.url)) as connection:
        register(connection)
        connection.execute("CREATE TABLE t(a, b)")
        connection.executemany("INSERT INTO t VALUES (?, ?)", [(1, "x" * 400)] * 25_000)
        if commits:
            connection.commit()
        rows = connection.execute("SELECT add_up(a), add_up(length(b)) FROM t").fetchall()
        assert rows == [(25_000, 10_000_000)]


@pytest.mark.e2e
@pytest.mark.slow
def test_python_function_does_not_change_results_of_built_in_functions(nodes: Nodes) -> None:
    select = r"""SELECT strftime('%F', at), strftime('%G-%V', at), datetime(at, 'subsec'),
        date(at, '+1 month', 'floor'), round(price, 2), floor(price), '"a\u0000b"' ->> '$',
        "no column", sqlite_version() FROM sale WHERE"""
    with closing(raftsql.connect(nodes.url, autocommit=True)) as connection:
        connection.execute("CREATE TABLE sale AS SELECT 1 id, 2.675 price, '2026-01-31' at")
        connection.create_function("same", 1, lambda value: value)
        connection.create_function("floor", 1, math.floor)  # As SQLAlchemy does.
        expected = connection.execute(f"{select} id = 1").fetchall()
        assert repr(connection.execute(f"{select} same(id) = 1").fetchall()) == repr(expected)


@pytest.mark.parametrize("version", [None, "3.46.0", "3.999.0"])
def test_query_needs_apsw_with_sqlite_of_nodes(
    people: Connection, monkeypatch: pytest.MonkeyPatch, version: str | None
) -> None:
    if version is None:
        monkeypatch.setitem(sys.modules, "apsw", None)
        importlib.reload(apsw_check)  # An earlier test may have resolved its lazy import.
    else:
        monkeypatch.setattr(apsw, "sqlite_lib_version", lambda: version)
    with pytest.raises(raftsql.InterfaceError, match=r"raftsql\[replica\]"):
        people.execute("SELECT shout(1)")
    assert people.execute("SELECT 1").fetchall() == [(1,)]


@pytest.mark.parametrize("method", ["__init__", "step", "inverse", "value", "finalize"])
def test_failing_aggregate_names_its_method(people: Connection, method: str) -> None:
    people.create_window_function("bad", 1, type("Bad", (Sum,), {method: lambda *_: 1 / 0}))
    window = "" if method == "finalize" else "OVER (ROWS 1 PRECEDING)"
    with pytest.raises(raftsql.OperationalError, match=method) as caught:
        people.execute(f"SELECT bad(id) {window} FROM person")
    assert isinstance(caught.value.__cause__, ZeroDivisionError)


def test_query_starts_again_if_schema_changes(
    server: FakeServer, people: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    changes = ["ALTER TABLE town ADD COLUMN river TEXT DEFAULT 'yes'"]
    prepare = copy.QueryCopy.prepare

    def prepare_during_migration(self: copy.QueryCopy) -> str:
        if changes:
            server.query(changes.pop())
        return prepare(self)

    monkeypatch.setattr(copy.QueryCopy, "prepare", prepare_during_migration)
    assert people.execute("SELECT shout(1), * FROM town").fetchone()[-1] == "yes"


@pytest.mark.parametrize(
    ("sql", "name"),
    [
        ("INSERT INTO town VALUES (shout(1), 1, x'')", "shout"),
        ("CREATE INDEX i ON town(city COLLATE backward)", "backward"),
        ("DELETE FROM person WHERE name REGEXP 'a'", "regexp"),
        ('UPDATE town SET city = "LOWER" /**/ (city)', "lower"),
        ("INSERT INTO town SELECT name, 1, x'' FROM smaller", "lower"),
        ("INSERT INTO town VALUES ('Bern', 1, x'')", "lower"),
        ("UPDATE OR IGNORE 'town' SET city = 'Bern'", "lower"),
    ],
)
def test_rejects_write_that_needs_callback(connection: Connection, sql: str, name: str) -> None:
    connection.executescript(SCHEMA)
    if "Bern" in sql:
        connection.execute("CREATE TRIGGER t INSERT ON town BEGIN SELECT * FROM small; END")
    register(connection)
    calls = [connection.execute, connection.executescript]
    if not sql.startswith("CREATE"):
        calls.append(lambda sql: connection.executemany(sql, [()]))
    for call in calls:
        with pytest.raises(raftsql.NotSupportedError, match=f"(?i)Python .* '{name}'"):
            call(sql)


def test_rejects_write_whose_foreign_key_action_needs_callback(connection: Connection) -> None:
    connection.executescript("""
        CREATE TABLE author(id INTEGER PRIMARY KEY);
        CREATE TABLE shelf(id INTEGER PRIMARY KEY);
        CREATE TABLE book(title, author REFERENCES author ON DELETE CASCADE, at REFERENCES shelf);
        CREATE TABLE log(title);
        CREATE TRIGGER t DELETE ON book BEGIN INSERT INTO log VALUES (lower(old.title)); END;
    """)
    register(connection)
    with pytest.raises(raftsql.NotSupportedError, match="lower"):
        connection.execute("DELETE FROM author")
    connection.execute("DELETE FROM shelf")


@pytest.mark.parametrize("autocommit", [False, True])
def test_override_applies_to_definitions_that_another_client_adds(
    server: FakeServer, people: Connection, autocommit: bool
) -> None:
    people.autocommit = autocommit
    write = "UPDATE town SET size = 1"
    for call in (people.execute, people.executescript, lambda sql: people.executemany(sql, [()])):
        call(write)
        people.commit()
        server.query("CREATE TRIGGER t UPDATE ON town BEGIN SELECT lower(1); END")
        with pytest.raises(raftsql.NotSupportedError, match="lower"):
            call(write)
        server.query("DROP TRIGGER t")
    server.query("CREATE VIEW late AS SELECT lower(name) FROM person WHERE id = 7")
    assert people.execute("SELECT * FROM late").fetchall() == [("émilie",)]


def test_query_that_uses_no_override_takes_one_round_trip(
    server: FakeServer, people: Connection
) -> None:
    sql = "SELECT count(*) FROM town"
    assert [people.execute(sql).fetchone() for _ in range(2)] == [(3,), (3,)]
    server.faults.unresponsive.add(server.leader)
    with pytest.raises(raftsql.TimedOut):
        people.execute(sql, timeout=0.1)
    wait_until(
        lambda: any(sql.encode() in getattr(each, "body", b"") for each in server.ignored),
        "the query to arrive without any earlier response",
    )


def test_query_is_repeated_if_its_view_has_begun_to_use_an_override(
    server: FakeServer, people: Connection
) -> None:
    server.query("CREATE VIEW late AS SELECT name FROM person WHERE id = 7")
    assert people.execute("SELECT * FROM late").fetchall() == [("ÉMILIE",)]
    server.query("DROP VIEW late")
    server.query("CREATE VIEW late AS SELECT lower(name) FROM person WHERE id = 7")
    assert people.execute("SELECT * FROM late").fetchall() == [("émilie",)]


def test_trigger_may_have_name_of_table(people: Connection) -> None:
    people.execute("CREATE TRIGGER town INSERT ON town BEGIN SELECT 1; END")
    assert people.execute("SELECT add_up(size) FROM town", timeout=5).fetchall() == [(14,)]


def test_names_alone_do_not_prevent_a_write(people: Connection) -> None:
    people.executescript("""
        CREATE TABLE lower(shout, regexp_count);
        CREATE INDEX i ON lower(shout);
        INSERT INTO lower(shout) VALUES ('lower(1) REGEXP');
        INSERT INTO town VALUES ('small', 1, x'');
        DROP VIEW smaller;
    """)
    assert people.execute("SELECT shout FROM lower").fetchall() == [("lower(1) REGEXP",)]


@pytest.mark.parametrize("sql", ["SELECT shout(1)", "SELECT lower('A')"])
def test_pipeline_rejects_query_that_needs_callback(people: Connection, sql: str) -> None:
    with pytest.raises(raftsql.NotSupportedError, match="Python function"), people.pipeline():
        people.execute(sql)


def test_replaced_collation_applies_to_columns_that_declare_it(people: Connection) -> None:
    query = "SELECT id FROM person WHERE name = 'émilie'"
    assert people.execute(query).fetchall() == []
    people.create_collation(
        "nocase", lambda a, b: (a.lower() > b.lower()) - (a.lower() < b.lower())
    )
    assert people.execute(query).fetchall() == [(7,)]
    with pytest.raises(raftsql.NotSupportedError, match=r"nocase.*person"):
        people.execute("DELETE FROM person WHERE name = 'émilie'")
    people.create_collation("nocase", None)
    assert people.execute(query).fetchall() == []
    with pytest.raises(raftsql.NotSupportedError):
        people.create_collation("binary", lambda a, b: 0)


def test_registrations_of_libraries_use_functions_of_nodes(table: Connection) -> None:
    functions = pytest.importorskip("django.db.backends.sqlite3._functions")
    functions.register(table)
    table.create_function("floor", 1, math.floor)  # As SQLAlchemy does.
    table.execute("INSERT INTO t(b) VALUES (sign(-2) || floor(1))")
    table.create_function("shout", 1, shout)
    assert table.execute("SELECT shout(lpad(b, 4, 'x')) FROM t").fetchall() == [("X-11!",)]


def test_script_runs_query_that_needs_callback(people: Connection) -> None:
    seen: list[str] = []
    people.create_function("note", 1, seen.append)
    people.executescript("DELETE FROM town WHERE size > 2; SELECT note(city) FROM town")
    assert seen == ["Paris"]


def test_adapters_do_not_apply_to_copied_values(
    people: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sqlite3.adapters, (bytes, sqlite3.PrepareProtocol), repr)
    rows = people.execute("SELECT shout(1), photo, born, ? FROM person WHERE id = 9", [b"x"])
    assert rows.fetchall() == [("1!", b"\x03", None, b"x")]


# Bad input.


@pytest.mark.parametrize("function", [lambda: 1 / 0, object, lambda: 1 << 70, lambda a: a])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_failing_function_behaves_as_in_sqlite3(
    table: Connection, function: Any, in_transaction: bool
) -> None:
    outcomes = []
    with closing(sqlite3.connect(":memory:")) as plain:
        plain.execute("CREATE TABLE t(a, b)")
        for connection in (table, plain):
            connection.create_function("bad", 0, function)
            connection.execute("INSERT INTO t VALUES (1, 2)")
            if not in_transaction:
                connection.commit()
            with pytest.raises(sqlite3.DatabaseError) as caught:
                connection.execute("SELECT bad() FROM t")
            error = caught.value
            is_open = connection.in_transaction
            connection.commit()
            rows = connection.execute("SELECT a FROM t").fetchall()
            outcomes.append(
                (type(error).__name__, str(error), error.sqlite_errorcode, is_open, rows)
            )
    assert outcomes[0] == outcomes[1]


@pytest.mark.parametrize("autocommit", [False, True])
def test_function_can_use_its_connection_but_not_its_cursor(
    people: Connection, autocommit: bool
) -> None:
    people.autocommit = autocommit
    lookup = "SELECT shout(size) FROM town WHERE city = ?"
    cursor = people.cursor()
    people.create_function("size", 1, lambda city: people.execute(lookup, [city]).fetchone()[0])
    people.create_function("again", 0, lambda: cursor.execute("SELECT 1").fetchone()[0])
    people.create_function("log", 0, lambda: people.execute("DELETE FROM town").rowcount)
    assert cursor.execute("SELECT size(city) FROM person WHERE id = 3").fetchall() == [("9!",)]
    with pytest.raises(raftsql.OperationalError, match="user-defined function"):
        cursor.execute("SELECT again()")
    assert cursor.execute("SELECT log()").fetchall() == [(3,)]


@pytest.mark.parametrize(
    ("sql", "error", "keyword"),
    [
        ("SELECT shout(a) FROM nowhere", raftsql.OperationalError, "no such table"),
        ("SELECT shout(a) FROM town", raftsql.OperationalError, "no such column"),
        ("SELECT shout(1, 2)", raftsql.OperationalError, "number of arguments"),
        ("SELECT shout(?)", raftsql.ProgrammingError, "bindings"),
        ("SELECT shout(CAST(x'ff' AS TEXT))", raftsql.OperationalError, "UTF-8"),
        ("SELECT shout(fts3_tokenizer('simple'))", raftsql.NotSupportedError, "fts3_tokenizer"),
        ("SELECT shout(md5('a'))", raftsql.NotSupportedError, "md5"),
        ("SELECT shout(name) FROM sqlite_master", raftsql.NotSupportedError, "sqlite_master"),
        ("SELECT shout(seq) FROM sqlite_sequence", raftsql.NotSupportedError, "sqlite_sequence"),
        ("SELECT shout(seq) FROM person, sqlite_sequence", raftsql.NotSupportedError, "sequence"),
        ("SELECT shout(cid) FROM pragma_table_info('town')", raftsql.NotSupportedError, "internal"),
        ("SELECT shout(a) FROM search", raftsql.NotSupportedError, "virtual table"),
    ],
)
def test_reports_why_query_cannot_run(
    people: Connection, sql: str, error: type[Exception], keyword: str
) -> None:
    people.execute("CREATE VIRTUAL TABLE search USING fts5(a)")
    with pytest.raises(error, match=keyword):
        people.execute(sql)
    assert people.execute("SELECT shout(1)").fetchall() == [("1!",)]


def test_size_limit_covers_only_needed_columns_and_result(
    people: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copy, "MAX_COPY_BYTES", 1 << 20)
    people.execute("UPDATE person SET photo = zeroblob(500000)")
    assert people.execute("SELECT add_up(id) FROM person").fetchall() == [(19,)]
    for sql in ("SELECT add_up(length(photo)) FROM person", ENDLESS.replace("count(*)", "i")):
        with pytest.raises(raftsql.DataError, match="1 MiB"):
            people.execute(sql)
    people.commit()


def test_timeout_and_interrupt_stop_query(people: Connection) -> None:
    with pytest.raises(raftsql.TimedOut):
        people.execute(ENDLESS, timeout=0.1)
    people.create_function("shout", 1, lambda _: people.interrupt())
    with pytest.raises(raftsql.QueryCancelled):
        people.execute(ENDLESS)


async def test_async_query_runs_in_thread_and_can_be_canceled(aconnection: AsyncConnection) -> None:
    started = threading.Event()
    await aconnection.create_function("shout", 1, lambda value: started.set() or value)
    task = asyncio.ensure_future(aconnection.execute(ENDLESS))
    await asyncio.to_thread(started.wait, 10)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert await aconnection.execute_fetchall("SELECT shout(2)") == [(2,)]


# The time zone of a redirected program.


@pytest.fixture
def in_tokyo(server: FakeServer, table: Connection) -> Iterator[Any]:
    """A redirected connection of a program whose time zone differs from that of the nodes."""
    table.execute("CREATE TABLE visit(a, at DEFAULT (datetime('now', 'localtime')))")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        time.tzset()
        with closing(
            redirected.connect(redirected.RedirectTarget(server.url), "app.db")
        ) as connection:
            yield connection
    time.tzset()


def test_query_converts_to_time_zone_of_program(server: FakeServer, in_tokyo: Any) -> None:
    query = "SELECT time(0, 'unixepoch', 'LocalTime'), time('10:00', ?)"
    assert in_tokyo.execute(query, ["utc"]).fetchall() == [("09:00:00", "01:00:00")]
    assert not any(b"LocalTime" in getattr(frame, "body", b"") for frame in server.frames)


def test_rejects_write_that_needs_time_zone_of_program(in_tokyo: Any) -> None:
    insert = "INSERT INTO t(b) VALUES (datetime('now', ?) || 'utc')"
    for write in (
        lambda: in_tokyo.execute("CREATE TABLE u(a DEFAULT (date('now', 'localtime')))"),
        lambda: in_tokyo.executescript("INSERT INTO visit(a) VALUES (1)"),
        lambda: in_tokyo.execute(insert, ["localtime"]),
        lambda: in_tokyo.executemany(insert, [["utc"]]),
    ):
        with pytest.raises(sqlite3.NotSupportedError, match="TZ=UTC"):
            write()
    in_tokyo.execute(insert, ["+1 day"])
    in_tokyo.executemany("INSERT INTO t(b) VALUES (date() || ?)", [["UTC"]])
    assert in_tokyo.execute("SELECT count(*) FROM t UNION ALL SELECT a FROM visit").fetchall() == [
        (2,)
    ]
