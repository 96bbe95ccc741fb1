"""Compatibility with applications that use `import raftsql as sqlite3`."""

import array
import datetime
import sqlite3
import threading
import traceback
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import pytest

import raftsql
from raftsql_common.sqlite_config import LIMITS as limits_of_nodes
from raftsql_driver.connection.blocking import Connection, connect
from raftsql_driver.constants import LIMITS
from raftsql_driver.sql import conversion
from tests.driver.fake import FakeServer
from tests.support.nodes import Nodes
from tests.support.waiting import wait_until


def test_constants_match_sqlite3() -> None:
    shared = [name for name in dir(sqlite3) if name.startswith("SQLITE_") and name[7:10] != "DBC"]
    shared = [name for name in shared if isinstance(getattr(sqlite3, name), int)]
    assert len(shared) > 100
    for name in shared:
        assert getattr(raftsql, name) == getattr(sqlite3, name)


def test_legacy_transaction_control_disables_autocommit(connection: Connection) -> None:
    connection.autocommit = True
    connection.autocommit = raftsql.LEGACY_TRANSACTION_CONTROL
    assert not connection.autocommit
    assert connection.isolation_level == ""


def test_complete_statement_requires_semicolon() -> None:
    assert raftsql.complete_statement("CREATE TRIGGER t DELETE ON a BEGIN SELECT 1; END;")
    assert not raftsql.complete_statement("SELECT 1")


class IndexOnlySequence:
    """A sequence that supports only `len()` and indexing."""

    def __len__(self) -> int:
        return 2

    def __getitem__(self, index: int) -> int:
        return (1, 2)[index]


class DefaultMapping(dict[str, Any]):
    def __missing__(self, name: str) -> str:
        return name


def test_accepts_any_sequence_or_mapping_as_parameters(connection: Connection) -> None:
    assert connection.execute("SELECT ?, ?", IndexOnlySequence()).fetchone() == (1, 2)
    named = "SELECT :a, @b, ':c'"
    assert connection.execute(named, DefaultMapping(a=1)).fetchone() == (1, "b", ":c")
    everything = {"a": 1, "b": 2, "module": pytest, "more": object()}
    assert connection.execute(named, everything).fetchone() == (1, 2, ":c")
    with pytest.raises(raftsql.ProgrammingError, match="missing value for parameter :b"):
        connection.execute(named, {"a": 1})


def test_buffer_is_bound_as_blob(connection: Connection) -> None:
    data = array.array("B", b"xyz")
    assert connection.execute("SELECT ?", (data,)).fetchone() == (b"xyz",)


def test_accepts_numpy_numbers(connection: Connection) -> None:
    numpy = pytest.importorskip("numpy")
    args = (numpy.int64(5), numpy.float32(0.5), numpy.bool_(True), numpy.str_("x"))
    row = connection.execute("SELECT ?, ?, ?, ?", args).fetchone()
    assert row == (5, 0.5, 1, "x")
    assert [type(value) for value in row] == [int, float, int, str]


def test_fetch_after_statement_without_rows_returns_nothing(table: Connection) -> None:
    cursor = table.cursor()
    assert cursor.fetchone() is None
    cursor.execute("INSERT INTO t(b) VALUES('x')")
    assert (cursor.fetchone(), cursor.fetchall(), cursor.fetchmany(2), list(cursor)) == (
        *(None, [], []),
        [],
    )


def test_lastrowid_matches_sqlite3(table: Connection) -> None:
    plain = sqlite3.connect(":memory:")
    plain.execute("CREATE TABLE t(a INTEGER PRIMARY KEY, b TEXT)")
    for connection in (plain, table):
        cursor = connection.cursor()
        seen = [cursor.lastrowid]
        program = (
            *("SELECT 1", "UPDATE t SET b = 1"),
            *("INSERT INTO t(a) VALUES(5)", "INSERT OR IGNORE INTO t(a) VALUES(5)"),
            *("DELETE FROM t", "COMMIT"),
        )
        seen += [cursor.execute(sql).lastrowid for sql in program]
        cursor.executemany("INSERT INTO t(a) VALUES(?)", [(7,)])
        others = connection.cursor()
        assert seen == [None, 0, 0, 5, 5, 5, 5]
        assert (cursor.lastrowid, others.lastrowid) == (5, None)
        assert others.execute("SELECT 1").lastrowid == 7
    plain.close()


def test_text_factory_receives_bytes(connection: Connection) -> None:
    query = "SELECT 'ä', 5, X'01', NULL"
    connection.text_factory = bytes
    assert connection.execute(query).fetchone() == (b"\xc3\xa4", 5, b"\x01", None)
    connection.text_factory = lambda data: data.decode().upper()
    assert connection.execute(query).fetchone() == ("Ä", 5, b"\x01", None)


@pytest.fixture
def registries(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(conversion, "_unadapted", set(conversion._unadapted))
    before = dict(raftsql.adapters), dict(raftsql.converters)
    yield
    for registry, data in zip((raftsql.adapters, raftsql.converters), before, strict=True):
        registry.clear()  # type: ignore[attr-defined]
        registry.update(data)  # type: ignore[arg-type]


@pytest.mark.usefixtures("registries")
def test_adapter_and_converter_registries_match_sqlite3(server: FakeServer) -> None:
    raftsql.register_adapter(int, lambda value: value / 2)
    assert (int, raftsql.PrepareProtocol) in raftsql.adapters
    assert raftsql.adapt(5) == 2.5
    with pytest.raises(raftsql.ProgrammingError, match="can't adapt a float"):
        raftsql.adapt(1.5)
    raftsql.converters["HALF"] = lambda data: float(data) * 2
    connection = connect(server.url, detect_types=raftsql.PARSE_COLNAMES)
    assert connection.execute('SELECT ? AS "x [half]"', (5,)).fetchone() == (5.0,)
    del raftsql.adapters[int, raftsql.PrepareProtocol]
    assert connection.execute("SELECT ?", (5,)).fetchone() == (5,)
    connection.close()


@pytest.mark.usefixtures("registries")
def test_converter_cannot_reuse_its_cursor(server: FakeServer) -> None:
    connection = connect(server.url, detect_types=raftsql.PARSE_COLNAMES)
    cursor = connection.cursor()
    for use in (cursor.fetchone, cursor.close, lambda: cursor.execute("SELECT 1")):
        raftsql.register_converter("again", lambda data, use=use: use())
        cursor.execute('SELECT 1 AS "x [again]"')
        with pytest.raises(raftsql.ProgrammingError, match="Recursive use of cursors"):
            cursor.fetchall()
    connection.close()


def test_raises_same_builtin_errors_as_sqlite3(connection: Connection) -> None:
    def fails(kind: type[Exception], pep: type[raftsql.Error], work: Any, *args: Any) -> None:
        with pytest.raises(kind) as caught:
            work(*args)
        assert isinstance(caught.value, pep)

    wrong, data = raftsql.ProgrammingError, raftsql.DataError
    fails(TypeError, wrong, connection.execute, 42)
    fails(TypeError, wrong, connection.executescript, b"SELECT 1")
    fails(TypeError, wrong, connection.executemany, "DELETE FROM t WHERE a = ?", 42)
    fails(TypeError, wrong, connection.cursor, lambda _: None)
    fails(TypeError, wrong, raftsql.Cursor, "connection")
    fails(TypeError, wrong, raftsql.register_adapter, "int", str)
    fails(ValueError, wrong, connection.executescript, "SELECT 1;\0")
    fails(ValueError, wrong, setattr, connection, "isolation_level", "DIRTY")
    fails(TypeError, wrong, setattr, connection, "isolation_level", 5)
    fails(OverflowError, data, connection.execute, "SELECT ?", (1 << 63,))
    fails(UnicodeEncodeError, data, connection.execute, "SELECT ?", ("\ud800",))


def test_execute_rejects_multiple_statements(connection: Connection) -> None:
    for several in ("SELECT 1; SELECT 2", "SELECT 1; !", "SELECT 1; /* */ a"):
        with pytest.raises(raftsql.ProgrammingError, match="one statement at a time"):
            connection.execute(several)
    assert connection.execute("SELECT 1; -- and no more").fetchone() == (1,)


def test_row_is_sequence_with_sqlite_case_folding(
    connection: Connection,
) -> None:
    connection.row_factory = raftsql.Row
    row = connection.execute('SELECT 1 AS Name, 2 AS "Ä"').fetchone()
    assert isinstance(row, Sequence)
    assert (row["nAME"], row["Ä"]) == (1, 2)
    for missing in ("ä", 2, 1j):
        with pytest.raises(IndexError):
            row[missing]


def test_subclass_that_skips_base_init_raises_error() -> None:
    class UninitializedConnection(Connection):
        def __init__(self) -> None:
            pass

    class Cursor(raftsql.Cursor):
        def __init__(self) -> None:
            pass

    for use in (
        UninitializedConnection().cursor,
        UninitializedConnection().close,
        lambda: UninitializedConnection().isolation_level,
    ):
        with pytest.raises(raftsql.ProgrammingError, match=r"Base Connection.__init__ not called"):
            use()
    with pytest.raises(raftsql.ProgrammingError, match=r"Base Cursor.__init__ not called"):
        Cursor().execute("SELECT 1")


@pytest.mark.parametrize(
    ("level", "begun"), [("", ["BEGIN "]), ("IMMEDIATE", ["BEGIN IMMEDIATE"]), (None, [])]
)
def test_trace_callback_receives_each_statement(
    server: FakeServer, table: Connection, level: str | None, begun: list[str]
) -> None:
    connection = connect(server.url, isolation_level=level)
    traced: list[str] = []
    connection.set_trace_callback(traced.append)
    insert = "INSERT INTO t(b) VALUES('x')"
    with connection:
        connection.execute(insert)
    connection.execute("SELECT 1")
    connection.executescript("SELECT 2; SELECT 3")
    connection.set_trace_callback(None)
    connection.execute("SELECT 4")
    closing_statements = ["COMMIT"] if begun else []
    assert traced == [*begun, insert, *closing_statements, "SELECT 1", "SELECT 2;", "SELECT 3"]
    connection.close()


def test_in_process_features_raise_not_supported(
    connection: Connection,
) -> None:
    for name in ("blobopen", "serialize", "deserialize"):
        with pytest.raises(raftsql.NotSupportedError, match="not supported"):
            getattr(connection, name)("x", 1, len)
    connection.close()
    with pytest.raises(raftsql.ProgrammingError, match="closed database"):
        connection.create_function("x", 1, len)


def test_reports_server_limits_and_can_lower_two(table: Connection) -> None:
    assert {limit: table.getlimit(limit) for limit in LIMITS} == LIMITS == limits_of_nodes
    parameters, length = raftsql.SQLITE_LIMIT_VARIABLE_NUMBER, raftsql.SQLITE_LIMIT_SQL_LENGTH
    assert table.setlimit(parameters, 1) == LIMITS[parameters]
    table.execute("SELECT ?", (1,))
    with pytest.raises(raftsql.OperationalError, match="too many SQL variables"):
        table.execute("SELECT ?, ?", (1, 2))
    assert table.setlimit(length, 11) == LIMITS[length]
    table.execute("SELECT 'ä'")
    for run in (table.execute, table.executescript, lambda sql: table.executemany(sql, [])):
        with pytest.raises(raftsql.DataError, match="query string is too large"):
            run("SELECT 'ää'")
    assert table.setlimit(length, -1) == 11
    assert table.setlimit(length, 1 << 30) == 11
    assert table.getlimit(length) == LIMITS[length]
    with pytest.raises(raftsql.NotSupportedError, match="cannot be changed"):
        table.setlimit(raftsql.SQLITE_LIMIT_COLUMN, 5)
    with pytest.raises(raftsql.ProgrammingError, match="out of bounds"):
        table.getlimit(12)


def test_remembers_suggested_cache_size(connection: Connection) -> None:
    request = "PRAGMA cache_size"
    assert connection.execute(request).fetchone() == (-2000,)
    assert connection.execute("PRAGMA cache_size = -4096").fetchone() is None
    assert connection.execute(request).fetchone() == (-4096,)
    assert connection.execute("PRAGMA cache_size = much; ").fetchone() is None
    assert connection.execute(request).fetchone() == (0,)


def test_timestamp_converter_accepts_any_precision() -> None:
    convert = raftsql.converters["TIMESTAMP"]
    assert convert(b"2012-04-04 15:06:00.456") == datetime.datetime(2012, 4, 4, 15, 6, 0, 456000)


FOREVER = "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c) SELECT count(*) FROM c"


@pytest.mark.e2e
def test_another_thread_can_interrupt_statement(nodes: Nodes) -> None:
    connection = connect(nodes.url, autocommit=True, check_same_thread=False)
    ended: list[BaseException] = []

    def work() -> None:
        try:
            connection.execute(FOREVER)
        except raftsql.OperationalError as error:
            ended.append(error)

    thread = threading.Thread(target=work)
    thread.start()

    def try_interrupt() -> bool:
        connection.interrupt()  # As in sqlite3, this has no effect until the statement starts.
        thread.join(0.05)
        return not thread.is_alive()

    wait_until(try_interrupt, "the end of the statement", 20)
    assert isinstance(ended[0], raftsql.QueryCancelled)
    assert connection.execute("SELECT 1").fetchone() == (1,)
    connection.close()


@pytest.mark.e2e
def test_iterdump_recreates_database(nodes: Nodes) -> None:
    connection = connect(nodes.url, autocommit=True)
    script = """
        CREATE TABLE dumped(id INTEGER PRIMARY KEY AUTOINCREMENT, held BLOB);
        INSERT INTO dumped VALUES(5, X'00ff');
        INSERT INTO dumped VALUES(7, 'it''s');
        CREATE INDEX dumped_held ON dumped(held);
    """
    connection.executescript(script)
    copy = sqlite3.connect(":memory:")
    copy.executescript("\n".join(connection.iterdump()))
    for query in ("SELECT * FROM dumped", "SELECT seq FROM sqlite_sequence WHERE name = 'dumped'"):
        assert copy.execute(query).fetchall() == connection.execute(query).fetchall()
    assert len(list(connection.iterdump(filter="none"))) == 2
    assert any("it''s" in line for line in connection.iterdump(filter="dum%"))
    connection.execute("DROP TABLE dumped")
    copy.close()
    connection.close()


@pytest.mark.e2e
def test_error_that_rolls_back_on_server_ends_client_transaction(nodes: Nodes) -> None:
    connection = connect(nodes.url)
    connection.execute("CREATE TABLE once(a UNIQUE)")
    insert = "INSERT OR ROLLBACK INTO once VALUES(1)"
    connection.execute(insert)
    with pytest.raises(raftsql.IntegrityError):
        connection.execute(insert)
    assert not connection.in_transaction
    connection.execute(insert)
    connection.commit()
    assert connection.execute("SELECT a FROM once").fetchall() == [(1,)]
    with suppress(ZeroDivisionError), connection.transaction():
        with pytest.raises(raftsql.IntegrityError):
            connection.execute(insert)
        with pytest.raises(raftsql.OperationalError, match="none of it was applied"):
            connection.execute(
                "INSERT INTO once VALUES(2)"
            )  # This would run outside the transaction.
        raise ZeroDivisionError
    connection.execute("DROP TABLE once")
    connection.close()


@pytest.mark.e2e
def test_statement_timeout_does_not_commit_partial_transaction(
    nodes: Nodes,
) -> None:
    endless = "WITH RECURSIVE x(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM x) "
    connection = connect(nodes.url)
    connection.execute("CREATE TABLE half(a)")
    connection.execute("INSERT INTO half VALUES(1)")
    with pytest.raises(raftsql.TimedOut):
        connection.execute(endless + "INSERT INTO half SELECT max(i) FROM x", timeout=0.5)
    with pytest.raises(raftsql.OperationalError):
        connection.execute("INSERT INTO half VALUES(2)")
    with pytest.raises(raftsql.OperationalError):
        connection.commit()
    connection.rollback()
    assert connection.execute("SELECT count(*) FROM half").fetchone() == (0,)
    with (
        pytest.raises(raftsql.TimedOut),
        connection.transaction(),
        connection.transaction(),
    ):
        connection.execute(endless + "INSERT INTO half SELECT max(i) FROM x", timeout=0.5)
    connection.execute("DROP TABLE half")
    connection.close()


def test_traceback_ends_at_application_call(table: Connection) -> None:
    def rows() -> Iterator[tuple[int]]:
        yield (1,)
        table.execute("nonsense")

    def names(work: Any, *args: Any) -> list[str]:
        with pytest.raises(raftsql.Error) as caught:
            work(*args)
        return [frame.name for frame in traceback.extract_tb(caught.tb)][1:]

    table.autocommit = True
    assert names(table.cursor().execute, "SELECT nothing") == ["execute"]
    assert names(table.cursor().execute, "SELECT ?", (object(),)) == ["execute"]
    assert names(table.execute, "SELECT nothing") == ["execute", "execute"]
    through = names(table.executemany, "INSERT INTO t(a) VALUES(?)", rows())
    assert through[-1] == "rows", "application frames must be kept"


def test_autocommit_attribute_is_legacy_until_set(server: FakeServer) -> None:
    legacy = raftsql.LEGACY_TRANSACTION_CONTROL
    connection = connect(server.url)
    assert connection.autocommit == legacy
    assert not connection.autocommit
    connection.isolation_level = None
    assert connection.autocommit == legacy
    assert connection.autocommit
    connection.autocommit = False
    assert connection.autocommit is False
    connection.autocommit = legacy
    assert connection.isolation_level is None
    connection.close()
    for autocommit in (True, False):
        connection = connect(server.url, autocommit=autocommit)
        assert connection.autocommit is autocommit
        connection.close()


def test_sqlite3_row_works_as_row_factory(connection: Connection) -> None:
    sql = 'SELECT 1 AS Id, 2 AS "a ""b""", 3 AS id, 2 + 2'
    plain = sqlite3.connect(":memory:")
    connection.row_factory = plain.row_factory = sqlite3.Row
    row = connection.execute(sql).fetchone()
    assert isinstance(row, sqlite3.Row)
    assert row == plain.execute(sql).fetchone()
    assert row["ID"] == 1
    plain.close()


@pytest.mark.parametrize(
    ("base", "arguments", "text"),
    [
        (datetime.datetime, (2024, 1, 2, 3), "2024-01-02 03:00:00"),
        (datetime.date, (2024, 1, 2), "2024-01-02"),
        (datetime.time, (3, 4), "03:04:00"),
    ],
)
def test_adapts_subclass_of_date_type(base: type, arguments: tuple[int, ...], text: str) -> None:
    value = type("Subclass", (base,), {})(*arguments)
    assert conversion.parameters("SELECT ?", [value]) == [text]
