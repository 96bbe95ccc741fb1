"""Tests of the set, bank, session and staleness checkers, with handwritten histories."""

from typing import Any

import pytest

from tests.driver.exactly_once.ledger import CommitStatus
from tests.faults.checkers import invariants
from tests.faults.history import History, Operation


def done(
    name: str, start: float, end: float, argument: Any = None, result: Any = None, **options: Any
) -> Operation:
    client, key = options.get("client", 0), options.get("key")
    return Operation(client, name, key, argument, start, end, CommitStatus.DONE, result)


def failed(name: str, argument: Any, **options: Any) -> Operation:
    return Operation(0, name, options.get("key"), argument, 0, 1, CommitStatus.NEVER)


def indeterminate(name: str, argument: Any, **options: Any) -> Operation:
    return Operation(0, name, options.get("key"), argument, 0)


ADDED = done("add", 0, 1, 7)


@pytest.mark.parametrize(
    "history",
    [
        [ADDED, done("read", 2, 3, result=[7])],
        [ADDED, done("read", 0.5, 3, result=[])],
        [indeterminate("add", 7), done("read", 2, 3, result=[])],
        [indeterminate("add", 7), done("read", 2, 3, result=[7])],
        [failed("add", 7), done("read", 2, 3, result=[])],
    ],
)
def test_accepts_valid_set_history(history: list[Operation]) -> None:
    assert invariants.sets(history) == []


@pytest.mark.parametrize(
    ("history", "message"),
    [
        ([ADDED, done("read", 2, 3, result=[])], "lacks [7]"),
        ([ADDED, done("read", 2, 3, result=[7, 7])], "2 times"),
        ([done("read", 2, 3, result=[7])], "never added"),
        ([failed("add", 7), done("read", 2, 3, result=[7])], "failed"),
    ],
)
def test_detects_invalid_set_history(history: list[Operation], message: str) -> None:
    (violation,) = invariants.sets(history)
    assert message in violation.message
    assert violation.witness[-1].name == "read"


def test_weak_set_reads_may_miss_recent_values() -> None:
    assert invariants.sets([ADDED, done("read", 2, 3, result=[])], current=False) == []


@pytest.mark.parametrize(("balances", "violation_count"), [([5, 5], 0), ([4, 5], 1), ([11, -1], 1)])
def test_bank_checks_total_and_negative_balances(balances: list[int], violation_count: int) -> None:
    assert len(invariants.bank([done("read", 0, 1, result=balances)], 10)) == violation_count


TRANSFER = (1, 0, 1, 5)


@pytest.mark.parametrize(
    ("transfer", "rows", "end", "violation_count"),
    [
        (done("transfer", 0, 1, key=1), [TRANSFER], {0: 5, 1: 15}, 0),
        (done("transfer", 0, 1, key=1), [], {0: 10, 1: 10}, 1),
        (done("transfer", 0, 1, key=1), [TRANSFER, TRANSFER], {0: 0, 1: 20}, 1),
        (done("transfer", 0, 1, key=1), [TRANSFER], {0: 0, 1: 20}, 1),
        (indeterminate("transfer", None, key=1), [], {0: 10, 1: 10}, 0),
        (indeterminate("transfer", None, key=1), [TRANSFER], {0: 5, 1: 15}, 0),
        (failed("transfer", None, key=1), [TRANSFER], {0: 5, 1: 15}, 1),
    ],
)
def test_transfers_must_match_outcomes_and_balances(
    transfer: Operation, rows: list[Any], end: dict[int, int], violation_count: int
) -> None:
    assert len(invariants.transfers([transfer], {0: 10, 1: 10}, rows, end)) == violation_count


def session(*steps: tuple[str, Any]) -> list[Operation]:
    return [
        done(name, n, n, value if name == "write" else None, value if name == "read" else None)
        for n, (name, value) in enumerate(steps)
    ]


@pytest.mark.parametrize(
    ("steps", "violation_count"),
    [
        ([("write", 1), ("read", {0: 1})], 0),
        ([("write", 1), ("read", {0: 0})], 1),
        ([("read", {1: 5}), ("read", {1: 5})], 0),
        ([("read", {1: 5}), ("read", {1: 4})], 1),
        ([("read", {1: 5}), ("read", {})], 1),
    ],
)
def test_session_reads_must_be_monotonic(
    steps: list[tuple[str, Any]], violation_count: int
) -> None:
    assert len(invariants.sessions(session(*steps))) == violation_count


def test_sessions_are_checked_independently() -> None:
    one = done("read", 0, 1, result={5: 9}, client=1)
    other = done("read", 2, 3, result={5: 1}, client=2)
    assert invariants.sessions([one, other]) == []


@pytest.mark.parametrize(
    ("start", "result", "violation_count"),
    [(1.5, 0, 0), (2.5, 0, 1), (2.5, 1, 0), (9.0, 1, 1), (9.0, 2, 0)],
)
def test_stale_read_must_observe_writes_older_than_limit(
    start: float, result: int, violation_count: int
) -> None:
    writes = [done("write", 0, 1, 1), done("write", 4, 5, 2)]
    read = done("read", start, start + 0.1, 1.0, result)
    assert len(invariants.staleness([*writes, read])) == violation_count


def test_staleness_checker_uses_highest_written_value() -> None:
    writes = [done("write", 0, 1, 2), done("write", 0, 2, 1)]
    assert invariants.staleness([*writes, done("read", 9, 9, 1.0, 2)]) == []


def test_indeterminate_operation_never_completes() -> None:
    history = History(started_at=0.0)
    operation = history.begin(1, "write", "k", 1)
    history.end(operation, CommitStatus.UNKNOWN)
    assert operation.end > history.now()
    assert "unknown" in str(operation)
