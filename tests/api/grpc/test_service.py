"""The Database service on one node: values, batches, keys, errors, streaming and limits."""

import math
from collections.abc import Iterator
from itertools import islice
from typing import Any

import grpc
import pytest

from raftsql.session.sql.limits import MAX_REQUEST_BYTES, MAX_STATEMENTS
from raftsql.sql.request_checks import MAX_PARAMETERS
from raftsql_proto import database_pb2 as wire
from tests.api.grpc import impatient_node
from tests.api.grpc.client import SECONDS, Client, Failure, failure, rows_of, value
from tests.api.grpc.impatient_node import MARGIN_SECONDS
from tests.support import usage
from tests.support.nodes import Node

pytestmark = [pytest.mark.e2e, pytest.mark.smoke]

NUMBERS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) "
INVALID = Failure("INVALID_ARGUMENT")
SQL_ERROR = Failure("INVALID_ARGUMENT", "not-applied", "1", "SQLITE_ERROR")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    node = Node(tmp_path_factory.mktemp("database") / "node")
    node.program = impatient_node.PROGRAM
    try:
        yield node.start().wait_until_ready()
    finally:
        node.close()


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    """A client of a node with an empty table t."""
    with grpc.insecure_channel(node.address) as channel:
        client = Client(channel)
        client.batch(
            "DROP TABLE IF EXISTS t",
            "CREATE TABLE t(id INTEGER PRIMARY KEY, x UNIQUE CHECK (x IS NOT 'bad'))",
        )
        yield client


def test_values_keep_their_type(client: Client) -> None:
    values = [None, 0, (1 << 63) - 1, -(1 << 63), 2.0, -math.inf, "", "é\0😀", b"", b"\0\xff"]
    for rowid, expected_value in enumerate(values, 1):
        response = client.execute("INSERT INTO t(x) VALUES (?) RETURNING x", expected_value)
        assert (response.rows_affected, response.last_insert_rowid) == (1, rowid)
        assert repr(rows_of(response)) == repr([(expected_value,)])
    assert repr(client.rows("SELECT x FROM t ORDER BY id")) == repr([(item,) for item in values])


def test_named_parameters(client: Client) -> None:
    named = {"a": value(1), "b": value("two"), "unset": wire.Value()}
    assert client.rows("SELECT :a, @b, $a, :unset", named_parameters=named) == [(1, "two", 1, None)]
    client.execute("INSERT INTO t VALUES (:a, :b)", named_parameters=named)
    assert client.rows("SELECT * FROM t WHERE id = ?1 AND id = ?1", 1) == [(1, "two")]
    assert failure(client.rows, "SELECT :other", named_parameters=named).status == INVALID.status
    assert failure(client.rows, "SELECT :a, ?", 1, named_parameters=named) == INVALID


def test_empty_result_has_columns(client: Client) -> None:
    (response,) = client.query("SELECT id, 1 + 1 AS two FROM t")
    columns = [(column.name, column.declared_type) for column in response.columns]
    assert (columns, rows_of(response)) == ([("id", "INTEGER"), ("two", "")], [])


def test_execute_returns_small_reads(client: Client) -> None:
    response = client.execute("SELECT 7 AS n")
    assert (response.columns[0].name, rows_of(response), response.rows_affected) == ("n", [(7,)], 0)
    endless = NUMBERS + "SELECT zeroblob(100000) FROM n"
    assert failure(client.execute, endless) == Failure("RESOURCE_EXHAUSTED")


def test_statements_are_atomic(client: Client) -> None:
    statements = [
        wire.Statement(sql="INSERT INTO t VALUES (5, ?), (6, ?)", parameters=[value(1), value(2)]),
        wire.Statement(sql="UPDATE t SET x = :x WHERE id = 5", named_parameters={"x": value(3)}),
    ]
    response = client.execute(statements=statements)
    assert (response.rows_affected, response.last_insert_rowid) == (3, 6)
    failed = failure(client.batch, "DELETE FROM t WHERE id = 5", "INSERT INTO t VALUES (7, 2)")
    assert failed.sqlite_name == "SQLITE_CONSTRAINT_UNIQUE"
    assert client.rows("SELECT * FROM t ORDER BY id") == [(5, 3), (6, 2)]


def test_idempotency_key_applies_write_once(client: Client) -> None:
    for _ in range(2):
        single = client.execute("INSERT INTO t VALUES (NULL, NULL)", idempotency_key="single")
        batch = client.batch(*["INSERT INTO t VALUES (NULL, NULL)"] * 2, idempotency_key="batch")
        assert (single.last_insert_rowid, batch.last_insert_rowid, batch.rows_affected) == (1, 3, 2)
    assert client.rows("SELECT count(*) FROM t") == [(3,)]
    assert failure(client.execute, "DELETE FROM t", idempotency_key="k" * 256) == INVALID


def test_retry_of_write_with_large_result_reports_applied(client: Client) -> None:
    insert = "INSERT INTO t VALUES (NULL, NULL) RETURNING zeroblob(100000)"
    assert rows_of(client.execute(insert, idempotency_key="large")) == [(bytes(100_000),)]
    retry = failure(client.execute, insert, idempotency_key="large")
    assert retry == Failure("DATA_LOSS", "applied")
    assert client.rows("SELECT count(*) FROM t") == [(1,)]


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("INSERT INTO t VALUES (1, 1), (2, 1)",
         Failure("ALREADY_EXISTS", "not-applied", "2067", "SQLITE_CONSTRAINT_UNIQUE")),
        ("INSERT INTO t VALUES (1, 'bad')",
         Failure("FAILED_PRECONDITION", "not-applied", "275", "SQLITE_CONSTRAINT_CHECK")),
        ("INSERT INTO missing VALUES (1)", SQL_ERROR),
        ("SELEC 1", SQL_ERROR),
        pytest.param(f"SELECT {'x' * 20_000}", SQL_ERROR, id="long error message"),
        ("ATTACH 'x' AS y", INVALID),
        ("BEGIN", INVALID),
        ("PRAGMA foreign_keys = OFF", INVALID),
        ("INSERT INTO t VALUES (1, 1); SELECT 2", INVALID),
        ("SELECT '\0'", INVALID),
        ("", INVALID),
    ],
)  # fmt: skip
def test_execute_errors(client: Client, sql: str, expected: Failure) -> None:
    assert failure(client.execute, sql) == expected
    assert failure(client.batch, "INSERT INTO t VALUES (9, 9)", sql) == expected
    assert client.rows("SELECT * FROM t") == []


def test_query_errors(client: Client) -> None:
    assert failure(client.rows, "SELEC 1") == SQL_ERROR
    assert failure(client.rows, "SELECT * FROM missing") == SQL_ERROR
    assert failure(client.rows, "SELECT ?").status == INVALID.status
    assert failure(client.rows, "SELECT 1", consistency=9) == INVALID
    assert failure(client.rows, "SELECT 1", bookmark="nonsense") == INVALID
    assert failure(client.rows, "SELECT 1", bookmark="raftsql:1:1:another") == INVALID
    overflows_late = (
        NUMBERS + "SELECT iif(i < 30000, i, abs(-9223372036854775807 - (i > 0))) FROM n"
    )
    responses = client.query(overflows_late)
    assert rows_of(next(responses))[0] == (1,)
    assert failure(list, responses) == SQL_ERROR


@pytest.mark.parametrize(
    "sql",
    [
        "INSERT INTO t VALUES (1, 1) RETURNING id",
        "WITH a AS (SELECT 1) INSERT INTO t SELECT 1, 1 FROM a",
        "SELECT 1; DROP TABLE t",
        "DROP TABLE t",
        "PRAGMA user_version = 3",
        "ANALYZE",
        "VACUUM",
    ],
)
def test_query_rejects_writes(client: Client, sql: str) -> None:
    assert failure(client.rows, sql) == INVALID
    assert client.rows("SELECT * FROM t") == []
    assert client.rows("PRAGMA user_version") == [(0,)]


def test_invalid_requests(client: Client) -> None:
    select = wire.Statement(sql="SELECT 1")
    assert failure(client.execute, "SELECT 1", statements=[select]) == INVALID
    assert failure(client.execute, statements=[select] * (MAX_STATEMENTS + 1)) == INVALID
    assert failure(client.rows, "SELECT ?", *range(MAX_PARAMETERS + 1)) == INVALID
    too_large = failure(client.execute, "SELECT length(?)", bytes(MAX_REQUEST_BYTES))
    assert too_large == Failure("RESOURCE_EXHAUSTED", outcome=None)  # grpcio rejects it.
    raw: Any = client.channel.unary_unary("/raftsql.v1.Database/Execute")
    assert failure(raw, b"\xff\xff", timeout=SECONDS) == INVALID


def test_query_streams_every_row_in_order(client: Client) -> None:
    first, *rest = client.query(NUMBERS + "SELECT i FROM n LIMIT 25000")
    assert rows_of(first, *rest) == [(i,) for i in range(1, 25_001)]
    assert rest
    assert not any(response.columns for response in rest)


def test_query_streams_in_bounded_memory(client: Client, node: Node) -> None:
    pid = node.status()["pid"]
    before = usage.resident_mb(pid)
    responses = client.query(NUMBERS + "SELECT zeroblob(1000000) FROM n")
    for _ in islice(responses, 100):
        assert usage.resident_mb(pid) < before + 50
    responses.cancel()


def test_deadline_stops_the_statement(client: Client) -> None:
    """The trailers show that the timeout came from the node rather than from the client's own
    timer.
    """
    endless = NUMBERS + "SELECT count(*) FROM n"
    assert failure(client.rows, endless, timeout=MARGIN_SECONDS + 1) == Failure("DEADLINE_EXCEEDED")


def test_session_read_waits_for_its_bookmark(client: Client) -> None:
    bookmark = next(client.query("SELECT 1")).bookmark
    assert client.rows("SELECT 1", consistency="SESSION", bookmark=bookmark) == [(1,)]
    future = f"raftsql:1:{10**12}:"
    failed = failure(client.rows, "SELECT 1", consistency="SESSION", bookmark=future, timeout=0.3)
    assert failed.status == "DEADLINE_EXCEEDED"
