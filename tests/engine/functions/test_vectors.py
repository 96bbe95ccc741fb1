"""Vector functions, and the rules that prevent computed distances from affecting replicated
data.
"""

import math
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from importlib import metadata
from itertools import product
from pathlib import Path
from typing import Any

import apsw
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftsql.engine.functions import vectors
from raftsql.engine.functions.registry import FunctionHost, add_functions
from raftsql.engine.queries.inline_reader import InlineReader
from raftsql.engine.queries.reader import NO_COUNTERS
from raftsql.engine.sqlite import fingerprint
from raftsql.sql.allowlist import QUERY_FUNCTIONS
from raftsql.sql.classify import DeterminismMode
from raftsql.sql.request_checks import statement_info
from raftsql_common.stored_types import Done, ErrorCode, Failed
from tests.engine.sqlite.test_authorizer import HIDING_PLACES
from tests.engine.transactions.test_transaction import ON, Pair
from tests.support.engine import Harness

DISTANCE = "vec_distance_l2('[0]', '[1]')"


def blob(*values: float) -> bytes:
    return struct.pack(f"<{len(values)}f", *values)


def is_rejected(result: Any) -> bool:
    return isinstance(result, Failed) and result.error_code is ErrorCode.NONDETERMINISTIC


def is_sql_error(result: Any) -> bool:
    return isinstance(result, Failed) and result.code == apsw.SQLITE_ERROR


@pytest.fixture
def connection() -> Iterator[apsw.Connection]:
    opened = add_functions(apsw.Connection(":memory:"))
    yield opened
    opened.close()


@pytest.fixture
def worker() -> Iterator[apsw.Connection]:
    """A connection with the functions of a read worker."""
    with closing(apsw.Connection(":memory:")) as opened:
        FunctionHost(in_worker=True).install(opened)
        yield opened


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    """A leader, and a follower on which `vec_distance_l2` returns a different result."""
    pair = Pair(tmp_path)
    follower = pair.follower.connection
    follower.create_scalar_function("vec_distance_l2", lambda *_: 1.0000001, 2)
    yield pair
    pair.close()


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("vector32(' [1, -2.5e0] ')", blob(1, -2.5)),
        ("vector(vec_f32('[1]'))", blob(1)),
        ("vector32(NULL)", None),
        ("vector_extract(vector32('[1, 0.1, 16777215]'))", "[1,0.1,16777215]"),
        ("vector_distance_cos('[1, 0]', vector32('[0, 2]'))", 1.0),
        ("vector_distance_cos('[0, 0]', '[1, 0]')", None),
        ("vector_distance_l2('[0, 0]', '[3, 4]')", 5.0),
        ("vec_distance_l1(vec_f32('[0, 0]'), '[3, 4]')", 7.0),
        ("libsql_vector_idx('[1]', 'metric=cosine')", None),
    ],
)
def test_function_result(connection: apsw.Connection, expression: str, expected: Any) -> None:
    assert connection.execute(f"SELECT {expression}").get == expected


@pytest.mark.parametrize(("name", "count"), vectors.FORWARDED_FUNCTIONS.items())
def test_forwarded_function_agrees_with_worker(
    connection: apsw.Connection, worker: apsw.Connection, name: str, count: int
) -> None:
    def outcome(connection: apsw.Connection, sql: str) -> Any:
        try:
            return connection.execute(sql).get
        except apsw.SQLError as error:
            return str(error)

    values = ("'[1, 2]'", "json('[3, 4]')", "vec_f32('[5, 6]')", "'[x'", "x'00'", "NULL", "0", "1")
    for arguments in product(values, repeat=count):
        sql = f"SELECT {name}({', '.join(arguments)})"
        assert outcome(connection, sql) == outcome(worker, sql), sql


def test_worker_has_same_function_names(
    connection: apsw.Connection, worker: apsw.Connection
) -> None:
    sql = "SELECT name FROM pragma_function_list"
    assert set(connection.execute(sql)) == set(worker.execute(sql))


def test_only_worker_runs_typed_vector_functions(pair: Pair, worker: apsw.Connection) -> None:
    sql = "SELECT vec_distance_hamming(vec_bit(x'0f'), vec_quantize_binary('[1,1,1,1,1,1,0,0]'))"
    assert worker.execute(sql).get == 2
    with closing(InlineReader(pair.leader.path, lambda: 0.0)) as inline:
        inline.pin_schema()
        assert inline.try_read(sql, (), NO_COUNTERS, None, 1) is None
    transaction = pair.leader.machine.begin_transaction(ON)
    pair.run(transaction, "INSERT INTO u VALUES (1)")
    assert "outside a write transaction" in pair.run(transaction, sql).message
    pair.commit(transaction)


@given(st.lists(st.floats(width=32, allow_nan=False, allow_infinity=False), min_size=1))
def test_text_form_round_trips(values: list[float]) -> None:
    assert vectors.to_blob(vectors.to_text(blob(*values))) == blob(*values)


BAD_VECTORS = [
    *("[NaN]", "[inf]", "[1e39]", "[]", "[1", "[1,]", "[1 2]", "[1_0]", "[[1]]", "[\u0661]", ""),
    *(blob(math.nan), blob(math.inf), b"", b"abc", 1, 1.5),
]


def test_bad_vector_fails_on_every_replica(pair: Pair) -> None:
    log = pair.leader.log
    pair.both(
        log.script("CREATE TABLE d(e F32_BLOB(1))", "CREATE INDEX i ON d(libsql_vector_idx(e))")
    )
    transaction = pair.leader.machine.begin_transaction(ON)
    too_long = [bytes(4 * vectors.MAX_DIMENSIONS + 4), f"[1{' ' * vectors.MAX_TEXT_LENGTH}]"]
    for sql in (
        "INSERT INTO u VALUES (vector32(?))",
        "INSERT INTO u VALUES (vec_f32(?))",
        "INSERT INTO u VALUES (vector_extract(?))",
        "INSERT INTO d VALUES (?)",
        "SELECT vector_distance_cos(?, '[1]')",
    ):
        for vector in BAD_VECTORS:
            assert is_sql_error(pair.run(transaction, sql, [vector])), (sql, vector)
        assert isinstance(pair.run(transaction, sql, [blob(1)]), Done)
    pair.commit(transaction)
    for vector in too_long:
        assert is_sql_error(pair.leader.sql("INSERT INTO d VALUES (?)", [vector]))
    assert pair.leader.rows("SELECT e FROM d") == [(blob(1),)]


@pytest.mark.parametrize("function", ["vec_distance_cosine", "vector_distance_cos"])
@pytest.mark.parametrize("other", [blob(1, 2, 3), b"12345"], ids=["dimension", "malformed"])
def test_distance_rejects_mismatch(
    connection: apsw.Connection, function: str, other: bytes
) -> None:
    with pytest.raises(apsw.SQLError):
        connection.execute(f"SELECT {function}(?, ?)", (blob(1, 2), other))


def test_check_constraint_enforces_dimension(harness: Harness) -> None:
    harness.sql("CREATE TABLE d(e BLOB CHECK (vec_length(vec_f32(e)) = 2))")
    assert isinstance(harness.sql("INSERT INTO d VALUES (?)", [blob(1, 2)]), Done)
    assert harness.sql("INSERT INTO d VALUES (?)", [blob(1)]).code == apsw.SQLITE_CONSTRAINT_CHECK


@pytest.mark.parametrize(
    "script",
    [
        *HIDING_PLACES,
        ("CREATE INDEX i ON t(a + {})",),
        ("UPDATE t SET a = 1 WHERE {} > 0",),
        ("DELETE FROM t RETURNING {}",),
    ],
    ids=lambda script: script[0],
)
def test_engine_rejects_distance_outside_query(harness: Harness, script: tuple[str, ...]) -> None:
    harness.sql("CREATE TABLE t(a, b)")
    for call in (
        DISTANCE,
        "\"Vector_Distance_Cos\"('[1]', '[1]')",
        "vec_normalize('[1]')",
        "vec_bit(x'00')",
    ):
        assert is_rejected(harness.script(*(sql.format(call) for sql in script))), call
    assert isinstance(
        harness.script(*(sql.format("length(vec_f32('[1]'))") for sql in script)), Done
    )


@pytest.mark.parametrize("name", sorted(QUERY_FUNCTIONS))
def test_validator_allows_vector_function_only_in_query(name: str) -> None:
    def message(sql: str) -> str | None:
        return statement_info(sql, DeterminismMode.STRICT).message

    assert not message(f"SELECT {name}(a, b) FROM t")
    assert not message(f"INSERT INTO t VALUES ('{name}')")
    assert message(f"UPDATE t SET a = {name}(a, b)")
    assert message(f"CREATE INDEX i ON t({name}(a, b))")
    assert message(f'CREATE TABLE u(a DEFAULT ("{name}"(1, 2)))')


def test_query_in_write_transaction_is_not_replayed(pair: Pair) -> None:
    fails_on_leader = f"SELECT json(iif({DISTANCE} = 1, '{{', '1'))"
    transaction = pair.leader.machine.begin_transaction(ON)
    pair.run(transaction, "INSERT INTO u VALUES (1)")
    for _ in range(2):  # The second run uses the statement cache.
        assert pair.run(transaction, f"SELECT {DISTANCE} FROM u").rows == [[1.0]]
        assert is_sql_error(pair.run(transaction, fails_on_leader))
        assert is_rejected(pair.run(transaction, f"INSERT INTO u VALUES ({DISTANCE})"))
    pair.commit(transaction)


def test_hybrid_query_flushes_full_text_on_every_replica(pair: Pair) -> None:
    # Searching a table with these options flushes it.
    options = "content = '', contentless_delete = 1, tokendata = 1"
    pair.both(pair.leader.log.sql(f"CREATE VIRTUAL TABLE f USING fts5(a, {options})"))
    search = f"SELECT json(iif({DISTANCE} = 1, count(*), '{{')) FROM f('word')"
    transaction = pair.leader.machine.begin_transaction(ON)
    for rowid in (1, 2, 3):
        pair.run(transaction, "INSERT INTO f(rowid, a) VALUES (?, 'word')", [rowid])
        assert pair.run(transaction, search).rows == [[str(rowid)]]
        pair.run(transaction, "INSERT INTO u VALUES (total_changes())")
    pair.commit(transaction)


def test_virtual_tables_and_extension_loading_are_unavailable(worker: apsw.Connection) -> None:
    for sql in ("CREATE VIRTUAL TABLE v USING vec0(e float[2])", "SELECT * FROM vec_each('[1]')"):
        assert statement_info(sql, DeterminismMode.STRICT).message
        with pytest.raises(apsw.SQLError):
            worker.execute(sql)
    assert not worker.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, -1)


def test_fingerprint_covers_sqlite_vec(monkeypatch: pytest.MonkeyPatch) -> None:
    before, version = fingerprint.build_id(), metadata.version
    monkeypatch.setattr(metadata, "version", lambda name: "0" if "vec" in name else version(name))
    assert fingerprint.build_id.__wrapped__() != before


@pytest.mark.e2e
def test_numpy_is_not_imported() -> None:
    program = (
        "import sys, apsw, raftsql_driver.sql.conversion as c;"
        "import raftsql.engine.functions.registry as f;"
        "f.FunctionHost(in_worker=True).install(apsw.Connection(''));"
        "c.parameters('', [bytearray(4)]);"
        "assert 'numpy' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
