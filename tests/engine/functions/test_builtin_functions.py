"""SQLite's built-in functions return what they return in stock SQLite."""

from collections.abc import Iterator
from contextlib import closing
from itertools import chain, product

import apsw
import pytest

from raftsql.engine.queries.reader import Reader
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.sql.allowlist import REJECTED_FUNCTIONS
from raftsql.sql.commands import ZERO_COUNTERS
from tests.support.engine import Harness

ARGUMENTS = (
    "NULL", "''", "'a'", "'éaé'", "' 12x'", "'1e3'", "'41'", "char(0, 97)", "0", "-3", "41", "2.9",
    "x''", "x'41'", "x'3132'", "x'fe'", "x'ff41fe'",
)  # fmt: skip

NONDETERMINISTIC = {"random": "typeof({0})", "randomblob": "typeof({0}), length({0})"}
"""SQL expressions that extract a comparable property, such as the type, from the result of each
nondeterministic function.
"""


@pytest.fixture
def reader(harness: Harness) -> Iterator[Reader]:
    with closing(Reader(harness.path)) as opened:
        yield opened


@pytest.fixture
def stock() -> Iterator[apsw.Connection]:
    with closing(apsw.Connection(":memory:")) as opened:
        yield opened


@pytest.fixture(params=ConnectionKind, ids=lambda kind: kind.value)
def connection(
    request: pytest.FixtureRequest, harness: Harness, reader: Reader
) -> Iterator[apsw.Connection]:
    """Yield each kind of connection that a node opens, without the restrictions on client
    statements.
    """
    harness.machine.statements.counters.load(ZERO_COUNTERS)
    reader.connection.authorizer = reader.connection.exec_trace = None
    with closing(open_connection(harness.path, ConnectionKind.SERVICE)) as service:
        yield {
            ConnectionKind.WRITER: harness.machine.connection,
            ConnectionKind.READER: reader.connection,
            ConnectionKind.SERVICE: service,
        }[request.param]


def overrides(connection: apsw.Connection, stock: apsw.Connection) -> set[tuple[str, int]]:
    """Return the name and argument count of each function that overrides an SQLite built-in."""
    # The functions of extensions such as FTS5 are not marked as built in, so compare whole rows.
    sql = "SELECT * FROM pragma_function_list"
    original = set(stock.execute(sql))
    names = {row[0] for row in original}
    added = set(connection.execute(sql)) - original
    return {(name, count) for name, _, _, _, count, _ in added if name in names}


def outcome(connection: apsw.Connection, sql: str) -> str | type[apsw.Error]:
    """Return the exact result of a query, or the class of its error."""
    try:
        return repr(connection.execute(sql).fetchall())
    except apsw.Error as error:
        return type(error)


def test_new_override_is_discovered(connection: apsw.Connection, stock: apsw.Connection) -> None:
    before = overrides(connection, stock)
    connection.create_scalar_function("upper", lambda *_: "", 1)
    assert overrides(connection, stock) - before == {("upper", 1)}


def test_overridden_functions_match_stock_sqlite(
    connection: apsw.Connection, stock: apsw.Connection
) -> None:
    for name, count in sorted(overrides(connection, stock)):
        counts = [count] if count >= 0 else range(4)  # A negative count means variadic.
        for arguments in chain.from_iterable(product(ARGUMENTS, repeat=n) for n in counts):
            call = f"{name}({', '.join(arguments)})"
            sql = "SELECT " + NONDETERMINISTIC.get(name, "{0}").format(call)
            # The writer connection rejects functions whose results depend on the build of SQLite.
            expected = apsw.SQLError if name.upper() in REJECTED_FUNCTIONS else outcome(stock, sql)
            assert outcome(connection, sql) == expected, sql


def test_string_functions_preserve_binary_data(harness: Harness) -> None:
    harness.script("CREATE TABLE t(b)", "INSERT INTO t VALUES (x'ff41fe')")
    harness.sql("UPDATE t SET b = CAST(replace(b, x'41', x'42') AS BLOB)")
    actual = harness.rows("SELECT b, hex(trim(b, x'ff')), instr(b, CAST(x'fe' AS TEXT)) FROM t")
    assert actual == [(b"\xffB\xfe", "42FE", 3)]
