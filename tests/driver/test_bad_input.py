"""Invalid input raises the right exception class with a helpful message."""

import threading
from collections.abc import Callable
from typing import Any

import pytest

import raftsql_driver.state as connections
from raftsql.session.admission import MAX_BODY_BYTES
from raftsql_driver import errors
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.connection.blocking import Connection, connect
from tests.driver.fake import FakeServer

INSERT = "INSERT INTO t(a, b) VALUES(?, ?)"
NAMED = "INSERT INTO t(a, b) VALUES(:a, :b)"

PARAMETERS: list[tuple[str, Any, type[errors.Error], str]] = [
    (INSERT, (1, 2, 3), errors.ProgrammingError, "Incorrect number of bindings"),
    (INSERT, (1,), errors.ProgrammingError, "Incorrect number of bindings"),
    (INSERT, None, errors.ProgrammingError, "Incorrect number of bindings"),
    (NAMED, {"a": 1}, errors.ProgrammingError, "b"),
    (INSERT, "ab", errors.ProgrammingError, r"to pass a single value, write \(value,\)"),
    (INSERT, 5, errors.ProgrammingError, r"to pass a single value, write \(value,\)"),
    (INSERT, {1, 2}, errors.ProgrammingError, "a tuple, a list or a mapping"),
    (NAMED, {1: 1}, errors.ProgrammingError, "missing value for parameter :a"),
    (INSERT, (1, object()), errors.ProgrammingError, "parameter 2.*register_adapter"),
    (INSERT, (1, [1]), errors.ProgrammingError, "parameter 2.*list.*register_adapter"),
    (INSERT, (1, 1j), errors.ProgrammingError, "parameter 2.*complex.*register_adapter"),
    (INSERT, (1, 1 << 63), errors.DataError, "parameter 2.*out of range"),
    (INSERT, (1, -(1 << 63) - 1), errors.DataError, "parameter 2.*64-bit integer"),
    (INSERT, (1, 1 << 200), errors.DataError, "parameter 2.*64-bit integer"),
    (NAMED, {"a": 1, "b": 1 << 63}, errors.DataError, "parameter b.*out of range"),
    (INSERT, (1, "\ud800"), errors.DataError, "lone surrogate.*pass bytes"),
    ("SELECT '\udfff'", None, errors.DataError, "lone surrogate"),
]


@pytest.mark.parametrize(
    ("sql", "parameters", "kind", "pattern"), PARAMETERS, ids=range(len(PARAMETERS))
)
def test_invalid_parameter_error_has_position_and_hint(
    table: Connection, sql: str, parameters: Any, kind: type[errors.Error], pattern: str
) -> None:
    with pytest.raises(kind, match=pattern):
        table.execute(sql, parameters)


@pytest.mark.parametrize(
    ("rows", "kind", "pattern"),
    [
        ([(1, 2), (1, 1 << 63)], errors.DataError, "row 1: parameter 2"),
        ([(1, 2), (1, 1 << 200)], errors.DataError, "row 1: parameter 2"),
        ([(k, 2) for k in range(9000)] + [(0, b"", 1j)], errors.ProgrammingError, "row 9000: "),
        ([(k, 2) for k in range(9000)] + [(0, 1 << 63)], errors.DataError, "row 9000: "),
        ([(1, 2), (1, object())], errors.ProgrammingError, "row 1: parameter 2"),
        ([(1, 2), "ab"], errors.ProgrammingError, "row 1: parameters must be"),
        ([(1, "\ud800")], errors.DataError, "lone surrogate"),
        (7, errors.ProgrammingError, "requires an iterable"),
        ("rows", errors.ProgrammingError, "requires an iterable"),
    ],
)
def test_invalid_executemany_row_error_has_row_number(
    server: FakeServer, table: Connection, rows: Any, kind: type[errors.Error], pattern: str
) -> None:
    with pytest.raises(kind, match=pattern):
        table.executemany(INSERT, rows)
    table.rollback()
    assert server.query("SELECT * FROM t") == []


@pytest.mark.parametrize("value", ["x", b"x"])
def test_oversized_request_is_not_sent(
    server: FakeServer, table: Connection, value: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "MAX_BODY_BYTES", 1 << 20)
    seen = len(server.frames)
    with pytest.raises(errors.DataError, match=r"too large.*1048576"):
        table.execute(INSERT, (1, value * (1 << 20)))
    with pytest.raises(errors.DataError, match="too large"):
        table.executemany(INSERT, [(1, value * (1 << 20))])
    with pytest.raises(errors.DataError, match="too large"):
        table.executescript(f"SELECT '{'x' * (1 << 20)}'")
    assert len(server.frames) == seen
    table.execute(INSERT, (1, value))


@pytest.mark.parametrize("method", ["execute", "executescript", "validate"])
def test_lone_surrogate_in_statement_raises_same_error_as_sqlite3(
    connection: Connection, method: str
) -> None:
    with pytest.raises(errors.DataError, match="lone surrogate") as caught:
        getattr(connection, method)("SELECT '\ud800'")
    assert isinstance(caught.value, UnicodeEncodeError)


def test_unencodable_request_does_not_break_shared_stream(
    server: FakeServer, connection: Connection
) -> None:
    with pytest.raises(errors.DataError, match="lone surrogate"):
        connection.validate("SELECT '\ud800'")
    connection.max_staleness = -1
    with pytest.raises(errors.ProgrammingError, match="invalid max_staleness: -1"):
        connection.execute("SELECT 1")
    connection.max_staleness = 0
    connection.execute("SELECT 1")
    assert server.connections == 1


def test_request_size_limit_matches_server() -> None:
    assert connections.MAX_BODY_BYTES == MAX_BODY_BYTES


CLOSED: list[Callable[[Any], Any]] = [
    lambda c: c.execute("SELECT 1"),
    lambda c: c.executemany(INSERT, []),
    lambda c: c.executescript("SELECT 1"),
    lambda c: c.cursor(),
    lambda c: c.commit(),
    lambda c: c.rollback(),
    lambda c: c.validate("SELECT 1"),
    lambda c: c.transaction().__enter__(),
    lambda c: c.__enter__(),
]


@pytest.mark.parametrize("use", CLOSED, ids=range(len(CLOSED)))
def test_closed_connection_error_suggests_reconnecting(server: FakeServer, use: Any) -> None:
    connection = connect(server.url)
    connection.close()
    with pytest.raises(errors.ProgrammingError, match="closed database"):
        use(connection)


@pytest.mark.parametrize("name", ["execute", "fetchone", "fetchmany", "fetchall", "executescript"])
def test_closed_cursor_error_suggests_new_cursor(table: Connection, name: str) -> None:
    cursor = table.execute("SELECT 1")
    cursor.close()
    arguments = ("SELECT 1",) if name.startswith("execute") else ()
    with pytest.raises(errors.ProgrammingError, match="closed cursor"):
        getattr(cursor, name)(*arguments)


def test_cross_thread_transaction_error_lists_alternatives(table: Connection) -> None:
    table.execute(INSERT, (1, "x"))
    caught: list[BaseException] = []

    def use_from_other_thread() -> None:
        try:
            table.execute(INSERT, (2, "y"))
        except errors.Error as error:
            caught.append(error)

    thread = threading.Thread(target=use_from_other_thread)
    thread.start()
    thread.join()
    (error,) = caught
    assert type(error) is errors.ProgrammingError
    for hint in ("its own connection", "autocommit=True", "check_same_thread=False"):
        assert hint in str(error)
    table.commit()


URLS: list[tuple[str, type[errors.Error], str]] = [
    ("raftsq://127.0.0.1:1/", errors.ProgrammingError, "raftsql://"),
    ("http://127.0.0.1:1/", errors.ProgrammingError, "raftsql://"),
    ("raftsql://127.0.0.1:1/?timeot=5", errors.ProgrammingError, "did you mean timeout"),
    ("raftsql://127.0.0.1:1/?timeout=soon", errors.ProgrammingError, "timeout"),
    ("raftsql://127.0.0.1:1/?consistency=strong", errors.ProgrammingError, "linearizable"),
    ("raftsql://127.0.0.1:port/", errors.ProgrammingError, "port"),
    ("raftsql://127.0.0.1:99999/", errors.ProgrammingError, "99999"),
    ("raftsql://127.0.0.1:1/?autocommit=perhaps", errors.ProgrammingError, "autocommit"),
    ("raftsql://127.0.0.1:1/?sslmode=prefer", errors.ProgrammingError, "sslmode"),
    ("raftsql://127.0.0.1:1/", errors.Unavailable, "127.0.0.1:1.*refused"),
    ("raftsql://no-such-host.invalid:1/?connect_timeout=5", errors.Unavailable, "no-such-host"),
]


@pytest.mark.parametrize(("url", "kind", "pattern"), URLS, ids=[url for url, _, _ in URLS])
def test_connect_rejects_invalid_url(url: str, kind: type[errors.Error], pattern: str) -> None:
    with pytest.raises(kind, match=f"(?s){pattern}"):
        connect(url)


@pytest.mark.parametrize(("url", "kind", "pattern"), URLS, ids=[url for url, _, _ in URLS])
async def test_connect_async_rejects_invalid_url(
    url: str, kind: type[errors.Error], pattern: str
) -> None:
    with pytest.raises(kind, match=f"(?s){pattern}"):
        await AsyncConnection.connect(url)


def test_wrong_password_is_reported_but_not_revealed(server: FakeServer) -> None:
    server.faults.password = "right"
    with pytest.raises(errors.AuthenticationFailed, match="wrong user or password") as caught:
        connect(server.url, user="ada", password="hunter2")
    assert "hunter2" not in str(caught.value) + repr(caught.value.__cause__)


@pytest.mark.parametrize(("protocol", "component"), [(9, "driver"), (0, "server")])
def test_protocol_mismatch_error_suggests_upgrade(
    server: FakeServer, protocol: int, component: str
) -> None:
    server.faults.protocol = protocol
    with pytest.raises(errors.InterfaceError, match=f"version {protocol}.*upgrade the {component}"):
        connect(server.url)


def test_invalid_consistency_error_lists_valid_levels(table: Connection) -> None:
    with pytest.raises(errors.ProgrammingError, match=r"linearizable, quorum, session.*stale"):
        table.execute("SELECT 1", consistency="strong")
