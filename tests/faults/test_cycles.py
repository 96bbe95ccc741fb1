"""Tests of the strict serializability checker, with a handwritten history for each anomaly."""

import sys
from typing import Any

import pytest

from tests.driver.exactly_once.ledger import CommitStatus
from tests.faults.checkers.cycles import strong_components, violations
from tests.faults.history import NEVER_ENDED, Operation


def appended(key: str, value: int) -> tuple[tuple[str, str, Any], Any]:
    return ("append", key, value), None


def read(key: str, *values: int) -> tuple[tuple[str, str, Any], Any]:
    return ("read", key, None), list(values)


def transaction(
    start: float, end: float, *steps: Any, status: CommitStatus = CommitStatus.DONE
) -> Operation:
    argument, result = [step for step, _ in steps], [result for _, result in steps]
    end = NEVER_ENDED if status is CommitStatus.UNKNOWN else end
    return Operation(0, "transaction", None, argument, start, end, status, result)


VALID = {
    "empty": [],
    "sequential": [
        transaction(0, 1, appended("x", 1)),
        transaction(2, 3, read("x", 1), appended("x", 2)),
        transaction(4, 5, read("x", 1, 2)),
    ],
    "concurrent appends in either order": [
        transaction(0, 9, appended("x", 1)),
        transaction(0, 9, appended("x", 2)),
        transaction(0, 9, read("x")),
        transaction(10, 11, read("x", 2, 1)),
    ],
    "reads its own appends": [
        transaction(0, 1, appended("x", 1), read("x", 1), appended("x", 2), read("x", 1, 2)),
    ],
    "indeterminate transaction that committed": [
        transaction(0, 0, appended("x", 1), status=CommitStatus.UNKNOWN),
        transaction(5, 6, read("x", 1)),
    ],
    "indeterminate transaction that aborted": [
        transaction(0, 0, appended("x", 1), status=CommitStatus.UNKNOWN),
        transaction(5, 6, read("x")),
    ],
    "aborted transaction that is never read": [
        transaction(0, 1, appended("x", 1), status=CommitStatus.NEVER),
        transaction(5, 6, read("x")),
    ],
}

INVALID = {
    "aborted read (G1a)": [
        transaction(0, 1, appended("x", 1), status=CommitStatus.NEVER),
        transaction(2, 3, read("x", 1)),
    ],
    "intermediate read (G1b)": [
        transaction(0, 9, appended("x", 1), appended("x", 2)),
        transaction(1, 2, read("x", 1)),
        transaction(10, 11, read("x", 1, 2)),
    ],
    "incompatible orders": [
        transaction(0, 9, appended("x", 1)),
        transaction(0, 9, appended("x", 2)),
        transaction(1, 2, read("x", 1)),
        transaction(10, 11, read("x", 2, 1)),
    ],
    "appears 2 times": [transaction(0, 1, appended("x", 1)), transaction(2, 3, read("x", 1, 1))],
    "never appended": [transaction(2, 3, read("x", 7))],
    "lost append": [transaction(0, 1, appended("x", 1)), transaction(2, 3, read("x"))],
    "own appends": [transaction(0, 1, appended("x", 1), read("x"))],
    "G0:": [
        transaction(0, 9, appended("x", 1), appended("y", 1)),
        transaction(0, 9, appended("x", 2), appended("y", 2)),
        transaction(10, 11, read("x", 1, 2)),
        transaction(10, 11, read("y", 2, 1)),
    ],
    "G1c:": [
        transaction(0, 9, appended("x", 1), read("y", 2)),
        transaction(0, 9, appended("y", 2), read("x", 1)),
    ],
    "G-single (a stale read):": [
        transaction(0, 9, appended("x", 1), appended("y", 1)),
        transaction(0, 9, read("x", 1), read("y")),
        transaction(10, 11, read("y", 1)),
    ],
    "G2 (write skew):": [
        transaction(0, 9, read("x"), appended("y", 1)),
        transaction(0, 9, read("y"), appended("x", 2)),
        transaction(10, 11, read("x", 2), read("y", 1)),
    ],
    "G-single (a stale read) in real time:": [
        transaction(0, 1, appended("x", 1)),
        transaction(2, 3, read("x")),
        transaction(4, 5, read("x", 1)),
    ],
    "G0 in real time:": [
        transaction(0, 1, appended("x", 1)),
        transaction(2, 3, appended("x", 2)),
        transaction(4, 5, read("x", 2, 1)),
    ],
    "G1c in real time:": [  # A read from the future.
        transaction(0, 1, read("x", 1)),
        transaction(2, 3, appended("x", 1)),
    ],
}


@pytest.mark.parametrize("name", VALID)
def test_accepts_serializable_history(name: str) -> None:
    assert violations(VALID[name]) == []


@pytest.mark.parametrize("name", INVALID)
def test_detects_and_names_anomaly(name: str) -> None:
    found_violations = violations(INVALID[name])
    assert any(name in violation.message for violation in found_violations), [
        violation.message for violation in found_violations
    ]


@pytest.mark.parametrize("name", [name for name in INVALID if "real time" in name])
def test_accepts_stale_history_without_real_time_order(name: str) -> None:
    assert violations(INVALID[name], strict=False) == []


def test_reports_shortest_cycle() -> None:
    chain = [
        transaction(n * 2, n * 2 + 1, appended("x", n), read("x", *range(n + 1))) for n in range(50)
    ]
    stale = transaction(200, 201, read("x", *range(49)))
    (violation,) = violations([*chain, stale, transaction(202, 203, read("x", *range(50)))])
    assert set(map(id, violation.witness)) == {id(stale), id(chain[49])}


def test_finds_large_component_without_recursion() -> None:
    size = 2 * sys.getrecursionlimit()
    (component,) = strong_components({n: {(n + 1) % size} for n in range(size)})
    assert len(component) == size
