"""The results and limits of the functions that raftsql adds to SQLite."""

import hashlib
import math
import statistics
import tracemalloc
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice, product
from pathlib import Path
from typing import Any
from uuid import UUID

import apsw
import pytest

from raftsql.engine.functions import registry
from raftsql.engine.functions.registry import Functions, add_functions
from raftsql.engine.queries.reader import NO_COUNTERS, PageLimits, ReadCancelled, Reader
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.sql.allowlist import (
    ADDED_AGGREGATES,
    ADDED_FUNCTIONS,
    UNSTABLE_FUNCTIONS,
)
from raftsql_common.stored_types import Done, Failed
from tests.support.engine import TIMED_OUT, Harness


@pytest.fixture
def connection() -> Iterator[apsw.Connection]:
    opened = add_functions(apsw.Connection(":memory:"))
    yield opened
    opened.close()


def scalar(connection: apsw.Connection, sql: str, *values: Any) -> Any:
    return connection.execute(f"SELECT {sql}", values).fetchall()[0][0]


def test_every_declared_function_is_implemented() -> None:
    implemented = {name.upper() for name in vars(Functions) if not name.startswith("_")}
    assert implemented == set(ADDED_FUNCTIONS) | ADDED_AGGREGATES
    assert set(ADDED_FUNCTIONS) >= UNSTABLE_FUNCTIONS


BERLIN = ("Europe/Berlin", "UTC")
TIMESTAMP = "2024-03-31 01:30:05.25"


@pytest.mark.parametrize(
    ("call", "values", "expected"),
    [
        ("django_date_extract(?, ?)", ("week_day", "2024-03-31"), 1),
        ("django_date_extract(?, ?)", ("iso_week_day", "2024-03-31"), 7),
        ("django_date_extract(?, ?)", ("quarter", "2024-03-31"), 1),
        ("django_date_extract(?, ?)", ("iso_year", "2024-12-30"), 2025),
        ("django_date_extract(?, ?)", ("week", "2024-12-30"), 1),
        ("django_datetime_extract(?, ?, ?, ?)", ("hour", TIMESTAMP, *BERLIN), 3),
        ("django_datetime_extract(?, ?, ?, ?)", ("hour", TIMESTAMP, None, None), 1),
        ("django_datetime_extract(?, ?, ?, ?)", ("hour", TIMESTAMP, "UTC-05:30", "UTC"), 20),
        ("django_datetime_extract(?, ?, ?, ?)", ("hour", TIMESTAMP, "+05", "UTC"), 6),
        ("django_datetime_extract(?, ?, ?, ?)", ("day", TIMESTAMP, "Etc/GMT+2", "UTC"), 30),
        ("django_datetime_trunc(?, ?, ?, ?)", ("hour", TIMESTAMP, *BERLIN), "2024-03-31 03:00:00"),
        ("django_datetime_trunc(?, ?, ?, ?)", ("week", TIMESTAMP, *BERLIN), "2024-03-25 00:00:00"),
        (
            "django_datetime_trunc(?, ?, ?, ?)",
            ("second", TIMESTAMP, *BERLIN),
            "2024-03-31 03:30:05",
        ),
        ("django_date_trunc(?, ?, ?, ?)", ("quarter", "2024-03-31", None, None), "2024-01-01"),
        ("django_date_trunc(?, ?, ?, ?)", ("week", "0001-01-03", None, None), "0001-01-01"),
        ("django_time_trunc(?, ?, ?, ?)", ("minute", "10:11:12", None, None), "10:11:00"),
        ("django_time_trunc(?, ?, ?, ?)", ("hour", TIMESTAMP, *BERLIN), "03:00:00"),
        ("django_datetime_cast_date(?, ?, ?)", ("2024-03-31 23:30:00", *BERLIN), "2024-04-01"),
        ("django_datetime_cast_time(?, ?, ?)", (TIMESTAMP, *BERLIN), "03:30:05.250000"),
        ("django_time_extract(?, ?)", ("minute", "10:11:12"), 11),
        ("django_time_diff(?, ?)", ("10:00:00", "11:00:00.5"), -3_600_500_000),
        ("django_timestamp_diff(?, ?)", ("2024-03-02", "2024-02-28 12:00:00"), 216_000_000_000),
        (
            "django_format_dtdelta(?, ?, ?)",
            ("+", TIMESTAMP, 1_000_000),
            "2024-03-31 01:30:06.250000",
        ),
        ("django_format_dtdelta(?, ?, ?)", ("-", "2024-03-01", 86_400_000_000), "2024-02-29"),
        ("django_format_dtdelta(?, ?, ?)", ("-", "2024-03-02", "2024-03-01"), "1 day, 0:00:00"),
        ("django_format_dtdelta(?, ?, ?)", (" * ", 2, 1.5), 3.0),
        ("django_format_dtdelta(?, ?, ?)", ("/", 3, 2), 1.5),
        ("django_format_dtdelta(?, ?, ?)", ("/", 3, 0), None),
        ("django_format_dtdelta(?, ?, ?)", ("*", 1 << 62, 4), 2.0**64),
        ("? REGEXP ?", ("table_1", r"^\w+_\d$"), 1),
        ("? REGEXP ?", (2024, "^20"), 1),
        ("lpad(?, ?, ?)", ("7", 3, "0"), "007"),
        ("lpad(?, ?, ?)", ("12345", 3, "0"), "123"),
        ("rpad(?, ?, ?)", ("é", 4, "ab"), "éaba"),
        ("rpad(?, ?, ?)", ("é", 4, ""), "é"),
        ("lpad(?, ?, ?)", ("x", -1, "y"), ""),
        ("repeat(?, ?)", ("ab", 2), "abab"),
        ("repeat(?, ?)", ("ab", -2), ""),
        ("reverse(?)", ("añb",), "bña"),
        ("bitxor(?, ?)", (5, 3), 6),
        ("bitxor(?, ?)", (-1, 1 << 62), -1 ^ (1 << 62)),
        ("cot(?)", (1,), 1 / math.tan(1)),
        ("cot(?)", (0,), None),
        ("sha256(?)", ("é",), hashlib.sha256("é".encode()).hexdigest()),
        ("md5(?)", (b"\xff",), hashlib.md5(b"\xff").hexdigest()),
    ],
)
def test_function_returns_expected_value(
    connection: apsw.Connection, call: str, values: tuple[Any, ...], expected: object
) -> None:
    actual = scalar(connection, call, *values)
    assert (actual, type(actual)) == (expected, type(expected))


@pytest.mark.parametrize(
    "value",
    [
        "",
        "now",
        "2024-01-01 00:00:00" + " " * 10**6 + "x",
        "2024-02-30",
        "2024-13-01 00:00:00",
        "2024-01-01 24:00:00",
        "2024-W01-1",
        5,
        b"x",
        None,
    ],
)
def test_invalid_date_yields_null(connection: apsw.Connection, value: object) -> None:
    assert scalar(connection, "django_date_extract('year', ?)", value) is None
    assert scalar(connection, "django_datetime_trunc('year', ?, 'UTC', 'UTC')", value) is None
    assert scalar(connection, "django_time_diff(?, '10:00:00')", value) is None


@pytest.mark.parametrize(
    ("call", "reason"),
    [
        ("django_datetime_cast_date('2024-01-01', 'Europe/Nowhere', 'UTC')", "unknown time zone"),
        ("django_datetime_cast_date('2024-01-01', '../../etc/passwd', 'UTC')", "unknown time zone"),
        ("django_datetime_cast_date('0001-01-01 00:00:00', 'UTC-10:00', 'UTC')", "out of range"),
        ("django_format_dtdelta('+', '9999-12-31', 86400000000)", "out of range"),
        ("django_datetime_cast_date('2024-01-01', repeat('+1', 1e6), 'UTC')", "unknown time zone"),
        ("django_format_dtdelta('%', 1, 2)", "operator"),
        ("django_date_extract('century', '2024-01-01')", "use one of year"),
        ("'a' REGEXP '(a'", "REGEXP: invalid pattern"),
        ("'a' REGEXP ?", "maximum 5000"),
        ("var_pop('x')", "need numbers"),
    ],
)
def test_invalid_argument_raises_error(connection: apsw.Connection, call: str, reason: str) -> None:
    with pytest.raises(apsw.SQLError, match=reason):
        scalar(connection, call, *(["a" * 20_000] if "?" in call else []))


@pytest.mark.parametrize(
    "call",
    ["repeat('x', 1e12)", "repeat('é', 40000000)", "lpad('x', 1e12, 'y')", "rpad('', 1e18, 'yz')"],
)
def test_rejects_oversized_result(connection: apsw.Connection, call: str) -> None:
    with pytest.raises(apsw.TooBigError):
        scalar(connection, call)


def test_functions_accept_any_argument_values(connection: apsw.Connection) -> None:
    """Each call must return a value or raise an SQL error. Any other exception stops a node."""
    values = [
        None,
        0,
        -1,
        2.5,
        1e300,
        math.inf,
        "",
        "x",
        "é" * 50,
        b"\xff",
        "2024-01-01",
        "+",
        -(1 << 63),
    ]
    for name, declared in ADDED_FUNCTIONS.items():
        count = abs(declared)
        placeholders = ", ".join("?" * count)
        combinations = list(product(values, repeat=count))
        for arguments in islice(combinations, 0, None, max(1, len(combinations) // 3_000)):
            with suppress(apsw.SQLError, apsw.TooBigError):
                scalar(connection, f"{name}({placeholders})", *arguments)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("var_pop", statistics.pvariance),
        ("var_samp", statistics.variance),
        ("stddev_pop", statistics.pstdev),
        ("stddev_samp", statistics.stdev),
    ],
)
def test_variance_is_exact_in_any_row_order(
    connection: apsw.Connection, name: str, expected: Any
) -> None:
    numbers = [1e9 + 0.1, 1e9 + 0.25, 3, -7.5, 1e-9, 12]
    connection.execute("CREATE TABLE t(n INTEGER PRIMARY KEY, v)")
    connection.executemany(
        "INSERT INTO t(v) VALUES (?)", [(number,) for number in [*numbers, None]]
    )
    for order in ("n", "n DESC", "v"):
        ((actual,),) = connection.execute(
            f"SELECT {name}(v) FROM (SELECT v FROM t ORDER BY {order})"
        )
        assert actual == pytest.approx(expected(numbers), rel=1e-15)
    frames = connection.execute(
        f"SELECT {name}(v) OVER (ORDER BY n ROWS BETWEEN 2 PRECEDING AND CURRENT ROW) FROM t"
    ).fetchall()
    assert frames[5][0] == pytest.approx(expected(numbers[3:6]), rel=1e-15)


def test_aggregate_of_too_few_rows_is_null(connection: apsw.Connection) -> None:
    assert scalar(connection, "var_samp(1)") is None
    assert scalar(connection, "stddev_pop(1)") == 0.0
    assert connection.execute(
        "SELECT var_pop(v), any_value(v) FROM (SELECT 1 AS v WHERE 0)"
    ).fetchall() == [(None, None)]
    assert scalar(connection, "any_value(value) FROM json_each('[null, 3, 4]')") == 3


def test_bitwise_aggregates_combine_rows(connection: apsw.Connection) -> None:
    rows = "(value), bit_or(value), bit_xor(value) FROM json_each"
    assert connection.execute(f"SELECT bit_and{rows}('[12, null, 6, -1]')").fetchall() == [
        (4, -1, ~10)
    ]
    assert connection.execute(f"SELECT bit_and{rows}('[null]')").fetchall() == [(None,) * 3]


def test_uuidv4_depends_on_seed(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a, b DEFAULT (uuidv4()))")
    for seed in (5, 5, 6):
        harness.sql("INSERT INTO t(a) VALUES (uuidv4())", seed=seed)
    first, again, other = harness.rows("SELECT a, b FROM t")
    assert first == again
    assert len({*first, *other}) == 4
    assert {(len(text), UUID(text).version) for text in (*first, *other)} == {(32, 4)}


def test_uuidv7_depends_on_clock_and_seed(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a, b DEFAULT (uuidv7()))")
    clock_ms = 1_800_000_000_123
    for seed in (5, 5, 6):
        harness.sql("INSERT INTO t(a) VALUES (uuidv7())", seed=seed, clock_ms=clock_ms)
    first, again, other = harness.rows("SELECT a, b FROM t")
    assert first == again
    values = {UUID(text) for text in (*first, *other)}
    assert len(values) == 4
    assert {(value.version, value.time) for value in values} == {(7, clock_ms)}


def test_rand_depends_on_seed(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    for seed in (5, 5, 6):
        harness.sql("INSERT INTO t SELECT rand() FROM json_each('[1, 2]')", seed=seed)
    first, second, *rest = [value for (value,) in harness.rows("SELECT a FROM t")]
    assert first != second
    assert rest[:2] == [first, second]
    assert rest[2] != first
    assert 0 <= min(first, second, *rest) <= max(first, second, *rest) < 1


def test_indexes_and_generated_columns_allow_only_stable_functions(
    harness: Harness, tmp_path: Path
) -> None:
    created = harness.sql(
        "CREATE TABLE t(a, b AS (reverse(a)), c AS (md5(a)) STORED, CHECK(a REGEXP '^x'))"
    )
    assert isinstance(created, Done)
    assert isinstance(harness.sql("CREATE INDEX i ON t(sha1(a))"), Done)
    assert isinstance(harness.sql("INSERT INTO t(a) VALUES ('xy')"), Done)
    assert harness.sql("INSERT INTO t(a) VALUES ('yx')").code == apsw.SQLITE_CONSTRAINT_CHECK
    assert isinstance(harness.sql("VACUUM"), Done)
    assert harness.rows("SELECT b FROM t WHERE sha1(a) = sha1('xy')") == [("yx",)]
    assert harness.rows("PRAGMA integrity_check") == [("ok",)]
    zoned = harness.sql("CREATE INDEX j ON t(django_datetime_cast_date(a, 'Asia/Tokyo', 'UTC'))")
    assert "non-deterministic" in zoned.message


def test_strict_mode_rejects_random_and_order_dependent_functions() -> None:
    from raftsql.sql.classify import DeterminismMode, Rejected
    from raftsql.sql.request_checks import statement_info

    for text in ("UPDATE t SET a = rand()", "INSERT INTO t SELECT any_value(a) FROM u"):
        assert isinstance(statement_info(text, DeterminismMode.STRICT).validation, Rejected)
        assert not isinstance(statement_info(text, DeterminismMode.PINNED).validation, Rejected)
    assert not isinstance(
        statement_info("DELETE FROM t WHERE a REGEXP 'x'", DeterminismMode.STRICT).validation,
        Rejected,
    )


def test_integer_arguments_are_converted_like_cast(harness: Harness) -> None:
    for value in ("5e18", "9.9e18", "-9.9e18", "'99999999999999999999'", "'-99999999999999999999'"):
        (actual,) = harness.rows(f"SELECT bitxor({value}, 0), CAST({value} AS INTEGER)")
        assert actual[0] == actual[1]
    assert harness.rows("SELECT repeat('', '99999999999999999999'), repeat('a', -1e300)") == [
        ("", "")
    ]


def test_function_error_rolls_back_write(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    harness.sql("CREATE TABLE u(a)")
    harness.many("INSERT INTO u VALUES (?)", [["x"], ["("]])
    assert isinstance(harness.sql("INSERT INTO t SELECT 'x' REGEXP a FROM u"), Failed)
    assert harness.rows("SELECT count(*) FROM t") == [(0,)]


def test_timeout_is_checked_before_each_call_in_write(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    insert = "INSERT INTO t VALUES (md5('a')), (md5('b')), (md5('c'))"
    assert harness.sql(insert, checks=2) == TIMED_OUT
    assert harness.rows("SELECT a FROM t") == []


def test_deadline_is_checked_between_searches(tmp_path: Path) -> None:
    open_connection(tmp_path / "a.db", ConnectionKind.WRITER).close()
    reader = Reader(tmp_path / "a.db")
    with pytest.raises(ReadCancelled):
        reader.first("SELECT ?1 REGEXP ?1", ["a"], NO_COUNTERS, PageLimits(expired=lambda: True))
    reader.close()


def test_any_value_limits_only_the_values_that_it_holds_at_a_time(
    connection: apsw.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "MAX_RETAINED_LENGTH", 5)
    with pytest.raises(apsw.TooBigError):
        scalar(connection, "any_value('abc') || any_value('def')")
    groups = "SELECT any_value('abc') FROM json_each('[1, 2, 3]') GROUP BY value"
    assert connection.execute(groups).fetchall() == [("abc",)] * 3


def test_decodes_character_that_spans_two_pieces(connection: apsw.Connection) -> None:
    text = "a" * (registry.DECODE_BYTES - 1) + "€"
    assert scalar(connection, "repeat(?, 1)", text.encode() + b"\xe2") == f"{text}\ufffd"


@pytest.mark.parametrize(
    "call",
    [
        "django_format_dtdelta(?, 1, 1)",
        "django_date_extract(?, '2020-01-01')",
        "django_datetime_cast_date('2020-01-01', ?, NULL)",
        "django_datetime_cast_date('2020-01-01', NULL, ?)",
    ],
)
def test_huge_blob_is_not_converted_to_a_name(connection: apsw.Connection, call: str) -> None:
    blob = bytes(4_000_000)
    tracemalloc.start()
    try:
        with pytest.raises(apsw.SQLError):
            scalar(connection, call, blob)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 3 * len(blob)
