"""SQL over HTTP on one node: /query, the Hrana protocol, and invalid requests."""

import http.client
import json
import os
import random
import re
import socket
from collections.abc import Iterator
from typing import Any

import apsw
import pytest

from raftsql.api.http.api import ENDPOINTS
from raftsql.api.http.hrana import STATELESS
from raftsql.session.sql.limits import MAX_REQUEST_BYTES, MAX_STORED_STATEMENTS
from raftsql_driver.sql.statements import numbered_parameters
from tests.api.http.client import Client, execute, rows, statement
from tests.support.nodes import Node
from tests.support.ports import free_port

LARGEST, SMALLEST = (1 << 63) - 1, -(1 << 63)
CLOSE = {"type": "close"}
FUZZ_REQUESTS = int(os.environ.get("FUZZ_REQUESTS", "200"))
"""The number of randomly mutated requests to send."""


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    address = f"127.0.0.1:{free_port()}"
    directory = tmp_path_factory.mktemp("http") / "node"
    node = Node(directory, "--http", address, "--http-sql").start()
    try:
        node.wait_until_ready()
        yield Client(address)
    finally:
        node.close()


@pytest.fixture
def client(served: Client) -> Client:
    """A client of the shared node, with an empty table t."""
    served.query("DROP TABLE IF EXISTS t")
    served.query("CREATE TABLE t(id INTEGER PRIMARY KEY, x UNIQUE)")
    return served


# Plain JSON.


@pytest.mark.e2e
@pytest.mark.smoke
def test_query_returns_rows_or_changes(client: Client) -> None:
    values = [LARGEST, SMALLEST, 1.5, None, "é\0", {"blob": "AAE="}]
    added = client.query("INSERT INTO t(x) VALUES (?), (?), (?), (?), (?), (?)", *values)
    assert added == {"changes": 6, "last_insert_rowid": 6}
    actual = client.query("SELECT x, id AS x FROM t ORDER BY id")
    assert actual == {"columns": ["x", "x"], "rows": [[v, i] for i, v in enumerate(values, 1)]}
    body = {"sql": "SELECT :a + @b", "params": {"a": 1, "b": True}, "consistency": "stale"}
    assert client.post("/query", body)[1]["rows"] == [[2]]


@pytest.mark.e2e
@pytest.mark.smoke
def test_list_runs_as_one_transaction(client: Client) -> None:
    def run_list(*texts: str) -> Any:
        return client.post("/query", [{"sql": text} for text in texts])

    status, actual = run_list(
        "INSERT INTO t(x) VALUES (1)", "CREATE TABLE u(a)", "SELECT count(*) FROM t"
    )
    assert (status, actual["results"][2]["rows"]) == (200, [[1]])
    status, actual = run_list(
        "DROP TABLE u", "INSERT INTO t(x) VALUES (2)", "INSERT INTO t(x) VALUES (1)"
    )
    assert (status, actual["code"]) == (409, "SQLITE_CONSTRAINT_UNIQUE")
    assert actual["extended_code"] == actual["code"]
    assert client.rows("SELECT (SELECT count(*) FROM t), (SELECT count(*) FROM u)") == [[1, 0]]
    client.query("DROP TABLE u")


@pytest.mark.e2e
@pytest.mark.smoke
def test_first_libsql_protocol_runs_statements_as_one_transaction(client: Client) -> None:
    insert = {"q": "INSERT INTO t VALUES (?, ?)", "params": [1, "one"]}
    status, failure = client.post("/", {"statements": [insert, insert]})
    assert (status, "UNIQUE" in failure["error"]) == (409, True)
    written = {"results": {"columns": [], "rows": [], "rows_written": 1}}
    read = {"results": {"columns": ["x"], "rows": [["one"]], "rows_written": 0}}
    assert client.post("/", {"statements": [insert, "SELECT x FROM t"]}) == (200, [written, read])
    assert client.post("/", {"statements": ["SELECT x FROM t"]}) == (200, [read])
    assert client.rejected("/", {"statements": ["BEGIN"]})[0] == 400


@pytest.mark.e2e
@pytest.mark.smoke
def test_large_result_is_complete_or_rejected(client: Client) -> None:
    numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {}) "
    actual = client.rows(numbers.format(30_000) + "SELECT i, 'abc' FROM n")
    assert actual == [[i, "abc"] for i in range(1, 30_001)]
    body = [{"sql": numbers.format(20_000) + "SELECT i FROM n"}, {"sql": "SELECT 1"}]
    assert len(client.post("/query", body)[1]["results"][0]["rows"]) == 20_000
    endless = {"sql": numbers.format(10**9) + "SELECT i, hex(zeroblob(1000)) FROM n"}
    assert client.rejected("/query", endless) == (413, "RESULT_TOO_LARGE")


@pytest.mark.e2e
@pytest.mark.smoke
def test_idempotency_key_applies_write_once(client: Client) -> None:
    """A retry gets the original result, even if the statement would now fail."""
    insert = "INSERT INTO t VALUES (?, ?) RETURNING id"
    for _ in range(2):
        assert client.query(insert, 7, 1, idempotency_key="a")["rows"] == [[7]]
    together = [
        {"sql": "INSERT INTO t(x) VALUES (?)", "params": [2]},
        {"sql": "UPDATE t SET x = x + 10"},
    ]
    for _ in range(2):
        _, actual = client.post("/query", together, idempotency_key="b")
        assert actual == {"changes": 3}
    assert client.rows("SELECT * FROM t") == [[7, 11], [8, 12]]
    assert client.rejected("/query", {"sql": "SELECT 1"}, idempotency_key="k" * 256)[0] == 400
    pragma = [{"sql": "PRAGMA defer_foreign_keys = ON"}, {"sql": "DELETE FROM t"}]
    assert client.rejected("/query", pragma, idempotency_key="c") == (400, "BAD_REQUEST")


@pytest.mark.e2e
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("body", "status", "code"),
    [
        ({"sql": "SELECT * FRM t"}, 400, "SQLITE_ERROR"),
        ({"sql": "ATTACH 'x' AS y"}, 400, "BLOCKED"),
        ({"sql": "BEGIN"}, 400, "BAD_REQUEST"),
        ({"sql": "SELECT ?", "params": [1 << 63]}, 400, "SQL_INPUT_ERROR"),
        ({"sql": "SELECT ?", "params": [[1]]}, 400, "BAD_REQUEST"),
        ({"sql": "SELECT 1; SELECT 2"}, 400, "SQL_MANY_STATEMENTS"),
        ({"sql": "-- nothing"}, 400, "SQL_PARSE_ERROR"),
        ({"sql": "SELECT 1", "consistency": "newest"}, 400, "BAD_REQUEST"),
        ([{"sql": "SELECT 1", "consistency": "stale"}], 400, "BAD_REQUEST"),
        ({"query": "SELECT 1"}, 400, "BAD_REQUEST"),
        (b"[" * 100_000, 400, "BAD_REQUEST"),
        (b"\xff", 400, "BAD_REQUEST"),
        (b"", 400, "BAD_REQUEST"),
    ],
)
def test_error_has_status_code_and_message(
    client: Client, body: Any, status: int, code: str
) -> None:
    assert client.rejected("/query", body) == (status, code)


# Hrana.


@pytest.mark.e2e
@pytest.mark.smoke
def test_values_keep_type_and_precision(client: Client) -> None:
    values = [LARGEST, SMALLEST, 1.5, 2.0, None, "é\0"]
    sql = f"SELECT {', '.join('?' * len(values))}, 9e999, x'deadbeef'"
    _, (actual,) = client.pipeline(execute(sql, *values))
    assert actual["result"]["rows"][0] == [
        *statement(sql, *values)["args"],
        {"type": "float", "value": None},
        {"type": "blob", "base64": "3q2+7w"},
    ]
    for text in ("3q2+7w", "3q2+7w=="):
        blob = {"type": "blob", "base64": text}
        _, (actual,) = client.pipeline(execute("SELECT hex(?)", args=[blob]))
        assert rows(actual) == [["DEADBEEF"]]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT ?, ?", "SELECT ?2, ?, ?1", "SELECT :a, @a, $a, :a, ?", "SELECT ?3, :b, ?1",
        """SELECT ':a', "?", [:b], `?` /* ? */, ? -- :c""", "SELECT :é::b, '''?', ?", "SELECT 1",
        "INSERT INTO t VALUES (:x, 1, 1), (?, 1, 1), (:x, 1, 1)",
    ],
)  # fmt: skip
def test_parameter_numbering_matches_sqlite(sql: str) -> None:
    connection = apsw.Connection(":memory:")
    connection.execute('CREATE TABLE t("?", ":b", c)')
    seen: list[Any] = []
    connection.exec_trace = lambda cursor, *_: seen.extend(cursor.bindings_names) or True
    text = sql if "FROM" in sql or "INTO" in sql else sql + "\nFROM t"
    connection.execute(text, [None] * len(numbered_parameters(sql)))
    named = [None if name is None or name.isdecimal() else name for name in seen]
    assert [name[1:] or None for name in numbered_parameters(sql)] == named


@pytest.mark.e2e
@pytest.mark.smoke
def test_named_arguments_match_with_or_without_prefix(client: Client) -> None:
    named = [
        {"name": "a", "value": {"type": "text", "value": "one"}},
        {"name": "$b", "value": {"type": "text", "value": "two"}},
    ]
    request = {"type": "execute", "stmt": {"sql": "SELECT $b, :a, ?1", "named_args": named}}
    missing = {"type": "execute", "stmt": {"sql": "SELECT :a, :c", "named_args": named}}
    _, (actual, rejected) = client.pipeline(request, missing)
    assert rows(actual) == [["two", "one", "two"]]
    assert ":c" in rejected["message"]


@pytest.mark.e2e
@pytest.mark.smoke
def test_batch_runs_steps_whose_conditions_hold(client: Client) -> None:
    def step(sql: str, kind: str = "", number: int = 0) -> Any:
        return {"stmt": {"sql": sql}} | (
            {"condition": {"type": kind, "step": number}} if kind else {}
        )

    steps = [
        step("BEGIN"),
        step("INSERT INTO t VALUES (1, 1)", "ok", 0),
        step("INSERT INTO t VALUES (1, 1)", "ok", 1),
        step("COMMIT", "ok", 2),
        step("SELECT 1") | {"condition": {"type": "is_autocommit"}},
        step("ROLLBACK") | {"condition": {"type": "not", "cond": {"type": "ok", "step": 3}}},
        step("SELECT count(*) FROM t")
        | {
            "condition": {
                "type": "and",
                "conds": [
                    {"type": "error", "step": 2},
                    {"type": "or", "conds": [{"type": "is_autocommit"}]},
                ],
            }
        },
    ]
    _, (actual,) = client.pipeline({"type": "batch", "batch": {"steps": steps}})
    result = actual["result"]
    assert [item is not None for item in result["step_results"]] == [1, 1, 0, 0, 0, 1, 1]
    assert [item and item["code"] for item in result["step_errors"]] == [
        None,
        None,
        "SQLITE_CONSTRAINT_PRIMARYKEY",
        None,
        None,
        None,
        None,
    ]
    assert result["step_results"][6]["rows"] == [[{"type": "integer", "value": "0"}]]


@pytest.mark.e2e
@pytest.mark.smoke
def test_sequence_stops_at_first_error(client: Client) -> None:
    texts = "INSERT INTO t VALUES (1, 1); INSERT INTO nowhere VALUES (1); DELETE FROM t;"
    _, (failed, done) = client.pipeline(
        {"type": "sequence", "sql": texts}, {"type": "sequence", "sql": "SELECT 1; SELECT 2"}
    )
    assert (failed["message"], done) == ("no such table: nowhere", {"type": "sequence"})
    assert client.rows("SELECT id FROM t") == [[1]]


@pytest.mark.e2e
@pytest.mark.smoke
def test_describe_does_not_execute_statement(client: Client) -> None:
    _, (read, write, wrong) = client.pipeline(
        {"type": "describe", "sql": ";/* a */;SELECT id, 1 FROM t WHERE id = :id OR ?; -- so"},
        {
            "type": "describe",
            "sql": "WITH a AS (SELECT 1 FROM t) INSERT INTO t(x) SELECT 1 FROM a RETURNING id AS n",
        },
        {"type": "describe", "sql": "DELETE FROM nowhere"},
    )
    assert read["result"] == {
        "params": [{"name": "id"}, {"name": None}],
        "cols": [{"name": "id", "decltype": "INTEGER"}, {"name": "1", "decltype": None}],
        "is_explain": False,
        "is_readonly": True,
    }
    assert write["result"]["cols"] == [{"name": "n", "decltype": "INTEGER"}]
    assert not write["result"]["is_readonly"]
    assert wrong["code"] == "SQLITE_ERROR"


@pytest.mark.e2e
@pytest.mark.smoke
def test_describes_write_with_blob_literal(client: Client) -> None:
    _, (write,) = client.pipeline({"type": "describe", "sql": "; UPDATE t SET x = x'ff'"})
    assert not write["result"]["is_readonly"]


COUNTERS = "SELECT last_insert_rowid(), changes(), total_changes()"


@pytest.mark.e2e
@pytest.mark.smoke
def test_baton_continues_transaction(client: Client) -> None:
    first, _ = client.pipeline(execute("BEGIN"), execute("INSERT INTO t VALUES (1, 1)"))
    assert first is not None
    assert client.rows("SELECT * FROM t") == []
    second, (actual, state) = client.pipeline(
        execute("SELECT id FROM t"), {"type": "get_autocommit"}, baton=first
    )
    assert (rows(actual), state["is_autocommit"]) == ([["1"]], False)
    used = {"baton": first, "requests": [execute("COMMIT")]}
    assert client.rejected("/v3/pipeline", used) == (404, "STREAM_NOT_FOUND")
    last, _ = client.pipeline(execute("COMMIT"), baton=second)
    assert client.rows("SELECT id FROM t") == [[1]]
    used["baton"] = second
    _, actual = client.post("/v3/pipeline", used)
    assert "may have been committed" in actual["message"]
    _, (counters,) = client.pipeline(execute(COUNTERS), baton=last)
    assert rows(counters) == [["1", "1", "1"]]


@pytest.mark.e2e
def test_next_request_after_conflict_takes_no_lock(client: Client) -> None:
    baton, _ = client.pipeline(execute("PRAGMA foreign_keys = OFF"))  # The node keeps the stream.
    for _ in range(2):
        baton, _ = client.pipeline(execute("BEGIN"), execute("SELECT * FROM t"), baton=baton)
        client.query("INSERT INTO t DEFAULT VALUES")
        baton, results = client.pipeline(execute("DELETE FROM t"), execute("ROLLBACK"), baton=baton)
        assert results[0]["code"] == "SQLITE_BUSY"
    client.pipeline(CLOSE, baton=baton)


@pytest.mark.e2e
@pytest.mark.smoke
def test_concurrent_transactions_overlap_and_conflict(client: Client) -> None:
    def begin(*statements: str) -> str | None:
        return client.pipeline(execute("BEGIN CONCURRENT"), *map(execute, statements))[0]

    def metrics() -> dict[str, float]:
        text = client.send("/metrics")[1].decode()
        pattern = r'^raftsql_concurrent_(\w+)\{database="main"\} (\S+)$'
        samples = re.findall(pattern, text, re.MULTILINE)
        return {name: float(value) for name, value in samples}

    first = begin("INSERT INTO t(x) VALUES ('a')")
    second = begin("INSERT INTO t(x) VALUES ('b')")
    stale = begin("SELECT count(*) FROM t", "INSERT INTO t(x) VALUES ('c')")
    assert metrics()["transactions_open"] == 3
    for baton in (second, first):
        client.pipeline(execute("COMMIT"), CLOSE, baton=baton)
    _, body = client.post("/v3/pipeline", {"baton": stale, "requests": [execute("COMMIT"), CLOSE]})
    assert body["results"][0]["error"]["code"] == "SQLITE_BUSY"
    assert client.rows("SELECT * FROM t") == [[1, "a"], [2, "b"]]

    totals = metrics()
    assert totals.pop("replayed_statements_total") > 0
    assert totals == {
        "transactions_open": 0,
        "commits_total": 2,
        "conflicts_total": 1,
        "fallbacks_total": 0,
    }


@pytest.mark.e2e
@pytest.mark.smoke
def test_baton_preserves_connection_counters(client: Client) -> None:
    for number in (1, 2, 3):
        insert = execute("INSERT INTO t(id) VALUES (?)", number)
        first, _ = client.pipeline(insert)
        _, (counters,) = client.pipeline(execute(COUNTERS), baton=first)
        assert rows(counters) == [[str(number), "1", "1"]]
    baton, _ = client.pipeline(execute("DELETE FROM t"), baton=first)
    _, (counters,) = client.pipeline(execute(COUNTERS), baton=baton)
    assert rows(counters) == [["3", "3", "4"]]


@pytest.mark.e2e
@pytest.mark.smoke
def test_rejects_invalid_baton_before_executing(client: Client) -> None:
    insert = execute("INSERT INTO t(x) VALUES (?)", None)
    for last, status in (("1", 200), ("x", 400)):
        body = {"baton": f"{STATELESS}.1.1.{last}", "requests": [insert]}
        assert client.post("/v3/pipeline", body)[0] == status
    assert client.rows("SELECT count(*) FROM t") == [[1]]


@pytest.mark.e2e
@pytest.mark.smoke
def test_stream_continues_with_stateless_baton(client: Client) -> None:
    baton = None
    for number in range(3):
        baton, (actual,) = client.pipeline(execute("SELECT count(*) FROM t"), baton=baton)
        assert baton is not None
        assert (baton.startswith(STATELESS), rows(actual)) == (True, [[str(number)]])
        baton, _ = client.pipeline(
            execute("BEGIN"), execute("INSERT INTO t(x) VALUES (NULL)"), baton=baton
        )
        assert baton not in (None, STATELESS)
        baton, _ = client.pipeline(execute("COMMIT"), baton=baton)
    assert client.pipeline(CLOSE, baton=baton) == (None, [CLOSE])


PRISMA_DB_PUSH = (
    "PRAGMA defer_foreign_keys=ON",
    "PRAGMA foreign_keys=OFF",
    'CREATE TABLE "new_User" (\n    "id" INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT,\n'
    '    "email" TEXT NOT NULL,\n    "extra" TEXT NOT NULL DEFAULT \'x\'\n)',
    'INSERT INTO "new_User" ("email", "id") SELECT "email", "id" FROM "User"',
    'DROP TABLE "User"',
    'ALTER TABLE "new_User" RENAME TO "User"',
    'CREATE UNIQUE INDEX "User_email_key" ON "User"("email")',
    "PRAGMA foreign_keys=ON",
    "PRAGMA defer_foreign_keys=OFF",
)
"""The statements that Prisma 6.19 runs to add a column with a default value to a parent table."""


@pytest.fixture
def blog(served: Client) -> Client:
    """A client of the shared node, with a row in User and a child row in Post."""
    script = """
        DROP TABLE IF EXISTS Post; DROP TABLE IF EXISTS new_User; DROP TABLE IF EXISTS User;
        CREATE TABLE User(id INTEGER PRIMARY KEY AUTOINCREMENT, email TEXT NOT NULL);
        CREATE TABLE Post(authorId INTEGER NOT NULL REFERENCES User(id) ON DELETE CASCADE);
        INSERT INTO User VALUES (1, 'a'); INSERT INTO Post VALUES (1);
    """
    assert served.pipeline({"type": "sequence", "sql": script})[1] == [{"type": "sequence"}]
    return served


@pytest.mark.e2e
@pytest.mark.smoke
def test_prisma_db_push_fails_instead_of_deleting_child_rows(blog: Client) -> None:
    errors = []
    for sql in PRISMA_DB_PUSH:  # Prisma closes the stream after each statement.
        body = {"requests": [execute(sql, named_args=[], want_rows=True), CLOSE]}
        result = blog.post("/v2/pipeline", body)[1]["results"][0]
        if result["type"] == "error":
            errors.append((sql, result["error"]["code"]))
            break
    assert blog.rows("SELECT * FROM Post") == [[1]]
    assert blog.rows("SELECT * FROM User") == [[1, "a"]]
    assert errors == [('DROP TABLE "User"', "SQLITE_CONSTRAINT_FOREIGNKEY")]


@pytest.mark.e2e
@pytest.mark.smoke
def test_prisma_migration_on_one_stream_keeps_child_rows(blog: Client) -> None:
    blog.pipeline(*map(execute, PRISMA_DB_PUSH), CLOSE)
    assert blog.rows("SELECT * FROM Post") == [[1]]
    assert blog.rows("SELECT * FROM User") == [[1, "a", "x"]]


@pytest.mark.e2e
@pytest.mark.smoke
def test_stream_remembers_explicit_foreign_keys(blog: Client) -> None:
    baton, _ = blog.pipeline(execute("PRAGMA foreign_keys = ON"))
    assert blog.post("/query", [{"sql": "DROP TABLE User"}])[0] != 200
    assert blog.rows("SELECT * FROM Post") == [[1]]
    blog.pipeline(execute("DROP TABLE User"), CLOSE, baton=baton)
    assert blog.rows("SELECT * FROM Post") == []


@pytest.mark.e2e
@pytest.mark.smoke
def test_closing_a_stream_rolls_back(client: Client) -> None:
    baton, _ = client.pipeline(execute("BEGIN"), execute("INSERT INTO t VALUES (1, 1)"))
    assert client.pipeline(CLOSE, baton=baton) == (None, [CLOSE])
    assert client.rows("SELECT * FROM t") == []


@pytest.mark.e2e
@pytest.mark.smoke
def test_baton_of_another_node_names_that_node(client: Client) -> None:
    _, actual = client.post("/v2/pipeline", {"baton": "9.abc", "requests": []})
    assert actual["code"] == "STREAM_NOT_FOUND"
    assert "node 9" in actual["error"]


@pytest.mark.e2e
@pytest.mark.smoke
def test_stored_sql_lives_in_stream_until_closed(client: Client) -> None:
    stored = {"type": "store_sql", "sql_id": 1, "sql": "SELECT 42"}
    by_number = {"type": "execute", "stmt": {"sql_id": 1}}
    baton, _ = client.pipeline(stored)
    baton, (actual, _, missing) = client.pipeline(
        by_number, {"type": "close_sql", "sql_id": 1}, by_number, baton=baton
    )
    assert (rows(actual), missing["code"], baton) == ([["42"]], "SQL_NOT_FOUND", STATELESS)
    many = [stored | {"sql_id": number} for number in range(MAX_STORED_STATEMENTS + 1)]
    assert client.pipeline(*many)[1][-1]["code"] == "SQL_STORE_FULL"


@pytest.mark.e2e
@pytest.mark.smoke
def test_cursor_streams_one_row_per_line(client: Client) -> None:
    numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000)"
    steps = [
        statement(f"{numbers} SELECT i FROM n"),
        statement("SELECT foo"),
        statement("INSERT INTO t VALUES (5, 5)"),
    ]
    body = {"batch": {"steps": [{"stmt": item} for item in steps]}}
    status, content = client.send("/v3/cursor", body)
    first, *lines, last = [json.loads(line) for line in content.splitlines()]
    assert (status, last["type"]) == (200, "replication_index")
    assert [line["row"][0]["value"] for line in lines if line["type"] == "row"] == [
        str(i) for i in range(1, 20_001)
    ]
    assert [line["type"] for line in lines if line["type"] != "row"] == [
        "step_begin",
        "step_end",
        "step_error",
        "step_begin",
        "step_end",
    ]
    assert lines[-1]["last_insert_rowid"] == "5"
    assert client.pipeline(CLOSE, baton=first["baton"]) == (None, [CLOSE])


INSERT = execute("INSERT INTO t VALUES (1, 1)")
DEEP: Any = {"type": "is_autocommit"}
for _ in range(100):
    DEEP = {"type": "not", "cond": DEEP}


def batch(condition: Any) -> Any:
    return {"type": "batch", "batch": {"steps": [{"stmt": INSERT["stmt"], "condition": condition}]}}


@pytest.mark.e2e
@pytest.mark.smoke
@pytest.mark.parametrize(
    "requests",
    [
        [INSERT, {"type": "fly"}],
        [INSERT, CLOSE, INSERT],
        [INSERT, {"type": "execute", "stmt": {}}],
        [INSERT, {"type": "execute", "stmt": {"sql": "SELECT 1", "sql_id": 1}}],
        [INSERT, execute("SELECT ?", 1 << 63)],
        [INSERT, execute("SELECT ?", args=[{"type": "blob", "base64": "%"}])],
        [INSERT, batch({"type": "ok", "step": 0})],
        [INSERT, batch(DEEP)],
        [INSERT, *[{"type": "get_autocommit"}] * 20_000],
        [INSERT, {"type": "sequence", "sql": ";" * 20_000}],
        "nothing",
    ],
)  # fmt: skip
def test_malformed_pipeline_executes_nothing(client: Client, requests: Any) -> None:
    assert client.rejected("/v3/pipeline", {"requests": requests}) == (400, "BAD_REQUEST")
    assert client.rows("SELECT * FROM t") == []


# Untrusted clients.


def mutated_request(rng: random.Random) -> tuple[str, bytes]:
    """Return the path and body of a valid request with random mutations."""
    unusual = [
        None, True, -1, 0, 1.5, 1 << 64, "", "\0", "é\U0001f600", [], {}, [[]], "SELECT 1", "BEGIN",
        "COMMIT", "ROLLBACK", "SELECT ?", "SELECT :a; SELECT 2", "INSERT INTO t(x) VALUES (?1)",
        "SAVEPOINT a", "PRAGMA foreign_keys = 0", "EXPLAIN SELECT 1", "VALUES (1), (2", "SELECT x'",
        {"type": "integer", "value": "1"}, {"type": "null"}, {"type": "ok", "step": 0},
    ]  # fmt: skip
    names = [
        "type", "stmt", "sql", "sql_id", "args", "named_args", "name", "value", "base64", "batch",
        "steps", "condition", "cond", "conds", "step", "want_rows", "params", "consistency",
    ]  # fmt: skip
    kinds = [
        "execute", "batch", "sequence", "describe", "store_sql", "close_sql", "get_autocommit",
        "close", "integer", "text", "blob", "float", "ok", "error", "not", "and", "or",
    ]  # fmt: skip

    def mutate(part: Any) -> Any:
        if rng.random() < 0.08:
            return rng.choice([*unusual, *kinds])
        if isinstance(part, dict):
            actual = {key: mutate(value) for key, value in part.items()}
            if rng.random() < 0.1:
                actual[rng.choice(names)] = rng.choice([*unusual, *kinds])
            return actual
        return [mutate(item) for item in part] if isinstance(part, list) else part

    requests = [
        execute("INSERT INTO t(x) VALUES (?) RETURNING *", rng.randrange(9)),
        execute("SELECT :a", named_args=[{"name": "a", "value": {"type": "blob", "base64": "AA"}}]),
        {"type": "store_sql", "sql_id": 1, "sql": "SELECT 1"},
        {"type": "describe", "sql_id": 1},
        {"type": "sequence", "sql": "BEGIN; SELECT 1; COMMIT"},
        batch({"type": "not", "cond": {"type": "and", "conds": [{"type": "is_autocommit"}]}}),
    ]
    path, body = rng.choice(
        [
            ("/v3/pipeline", {"requests": rng.sample(requests, 4), "baton": None}),
            ("/v3/cursor", requests[-1]),
            ("/query", [{"sql": "SELECT :a", "params": {"a": 1}}, {"sql": "DELETE FROM t"}]),
            ("/query", {"sql": "SELECT ?", "params": [1], "consistency": "stale"}),
        ]
    )
    text = bytearray(json.dumps(mutate(body)).encode())
    if rng.random() < 0.1 and text:
        text[rng.randrange(len(text))] = rng.randrange(256)
    return path, bytes(text)


@pytest.mark.e2e
@pytest.mark.smoke
def test_mutated_requests_get_well_formed_responses(client: Client) -> None:
    connection = http.client.HTTPConnection(client.address, timeout=60)
    for seed in range(FUZZ_REQUESTS):
        path, body = mutated_request(random.Random(seed))
        connection.request("POST", path, body)
        response = connection.getresponse()
        status = response.status
        actual = [json.loads(line) for line in response.read().splitlines()]
        assert status in (200, 400, 404, 409, 413, 429, 503), (seed, status, actual)
        assert status == 200 or actual[0]["message"], seed
        if isinstance(actual[0], dict) and actual[0].get("baton"):
            client.send("/v3/pipeline", {"baton": actual[0]["baton"], "requests": [CLOSE]})
    connection.close()
    assert client.rows("SELECT 1") == [[1]]


@pytest.mark.e2e
@pytest.mark.smoke
def test_rejects_oversized_body(client: Client) -> None:
    host, _, port = client.address.rpartition(":")
    for length in (f"content-length: {1 << 30}", "transfer-encoding: chunked"):
        with socket.create_connection((host, int(port)), 60) as connection:
            head = f"POST /query HTTP/1.1\r\nhost: {client.address}\r\n{length}\r\n\r\n"
            connection.sendall(head.encode())
            if "chunked" in length:
                size = 1 << 20
                for _ in range(MAX_REQUEST_BYTES // size + 1):
                    connection.sendall(b"%x\r\n%b\r\n" % (size, b" " * size))
            assert connection.recv(1000).startswith(b"HTTP/1.1 413 ")
    assert client.rows("SELECT 1") == [[1]]


@pytest.mark.e2e
@pytest.mark.smoke
@pytest.mark.parametrize(
    "headers",
    [
        {"origin": "https://example.com"}, {"origin": "null"}, {"sec_fetch_site": "cross-site"},
        {"host": "example.com"},
    ],
)  # fmt: skip
def test_rejects_cross_site_requests(client: Client, headers: dict[str, str]) -> None:
    assert client.rejected("/query", {"sql": "DROP TABLE t"}, **headers)[0] == 403
    assert client.rejected("/", {"statements": ["DROP TABLE t"]}, **headers)[0] == 403
    assert client.rows("SELECT * FROM t") == []


@pytest.mark.e2e
@pytest.mark.smoke
def test_openapi_describes_endpoints_and_responses(client: Client) -> None:
    actual = json.loads(client.send("/openapi.json")[1])
    for path, methods in actual["paths"].items():
        status = client.send(path, None if "post" in methods else {})[0]
        assert status == (200 if path == "/" else 405)  # GET / is the index.
    schemas = actual["components"]["schemas"]
    missing = set(re.findall('"#/components/schemas/([^"]+)"', json.dumps(actual))) - set(schemas)
    assert (len(actual["paths"]), missing) == (len(ENDPOINTS), set())
    assert schemas["Integer"]["properties"]["value"]["type"] == "string"
    examples = [
        ("QueryResult", client.query("INSERT INTO t VALUES (1, 1) RETURNING id")),
        ("ErrorResponse", client.post("/query", {"sql": "INSERT INTO t VALUES (1, 1)"})[1]),
        ("PipelineResponse", client.post("/v3/pipeline", {"requests": []})[1]),
    ]
    for name, response in examples:
        assert response.keys() <= schemas[name]["properties"].keys()
        assert response.keys() >= set(schemas[name].get("required", ()))


@pytest.mark.e2e
@pytest.mark.smoke
def test_index_lists_endpoints(client: Client) -> None:
    status, content = client.send("/")
    assert (status, b"POST /query" in content) == (200, True)
    assert [client.send(path)[0] for path in ("/v2", "/v3", "/v3-protobuf")] == [200, 200, 404]


@pytest.mark.e2e
@pytest.mark.smoke
def test_stream_remembers_statement_timeout(served: Client) -> None:
    baton, _ = served.pipeline(execute("PRAGMA statement_timeout = 600000"))
    _, (shown, _) = served.pipeline(execute("PRAGMA statement_timeout"), CLOSE, baton=baton)
    assert shown["result"]["rows"] == [[{"type": "integer", "value": "600000"}]]
