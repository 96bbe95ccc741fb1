"""Validating the parameters of a request."""

import datetime
import math
from typing import Any

import msgspec
import pytest

from raftsql.sql.request_checks import (
    MAX_INTEGER,
    MAX_PARAMETERS,
    MIN_INTEGER,
    RejectedValue,
    check_many,
    check_script,
    check_statement,
)

pack = msgspec.msgpack.encode


@pytest.mark.parametrize(
    "value",
    [0, 207, 52_943, MIN_INTEGER, MAX_INTEGER, 1.5, math.inf, "", "é\0🙂", b"\xcf", None, True],
)
def test_accepts_sql_value(value: object) -> None:
    assert check_statement(pack(["x", [value]])).parameters == [value]
    assert check_statement(pack(["x", {"a": value}])).parameters == {"a": value}
    assert check_many(pack(["x", [[value], [value]]])).rows == [[value], [value]]
    assert check_script(pack([["x", [value]]]))[0].parameters == [value]


def test_accepts_nan() -> None:
    parameters = check_statement(pack(["x", [math.nan]])).parameters
    assert isinstance(parameters, list)
    assert math.isnan(parameters[0])


BAD: list[tuple[Any, str]] = [
    (MAX_INTEGER + 1, "64-bit integer"),
    ((1 << 64) - 1, "64-bit integer"),
    ([1], "a list is not a valid"),
    ({"a": 1}, "a map is not a valid"),
    (datetime.datetime(2024, 1, 1, tzinfo=datetime.UTC), "a msgpack timestamp is not a valid"),
    (msgspec.msgpack.Ext(5, b"x"), "extension (code 5) is not a valid"),
]


@pytest.mark.parametrize(("value", "reason"), BAD)
def test_rejects_invalid_value_and_names_parameter(value: Any, reason: str) -> None:
    with pytest.raises(RejectedValue) as listed:
        check_statement(pack(["x", [1, value]]))
    assert str(listed.value).startswith("parameter 2: ")
    assert reason in str(listed.value)
    with pytest.raises(RejectedValue, match=r"^parameter name: "):
        check_statement(pack(["x", {"name": value}]))


@pytest.mark.parametrize(("value", "reason"), BAD)
def test_batch_error_names_row(value: Any, reason: str) -> None:
    with pytest.raises(RejectedValue, match=r"^row 2: parameter 1: "):
        check_many(pack(["x", [[1], [2], [value]]]))
    with pytest.raises(RejectedValue):
        check_script(pack([["x", [1]], ["x", [value]]]))


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\x92\xa1x",
        b"\x92\xa1x\x91\xa3\xed\xa0\x80",
        b"\x92\xa3\xed\xa0\x80\x90",
        b"\x92\xa1x\x91\xa1\xff",
        b"\x92\xa1x\x91\xc7\x0c\xff" + b"\xff" * 12,
        b"\x92\xa1x\x81\x01\x01",
        pack(["x"]) + b"x",
        pack("x"),
        pack(["x", 5]),
        pack([5, []]),
        b"\x91" * 100_000,
        b"\x92\xa1x" + b"\x91" * 100_000,
    ],
)
def test_rejects_malformed_body(body: bytes) -> None:
    with pytest.raises(RejectedValue, match="malformed"):
        check_statement(body)


def test_rejects_too_many_parameters() -> None:
    assert check_statement(pack(["x", [0] * MAX_PARAMETERS]))
    for rows in (pack(["x", [[0] * (MAX_PARAMETERS + 1)]]),):
        with pytest.raises(RejectedValue, match="maximum 32766"):
            check_many(rows)
    with pytest.raises(RejectedValue, match="maximum 32766"):
        check_statement(pack(["x", [0] * (MAX_PARAMETERS + 1)]))
