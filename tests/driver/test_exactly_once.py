"""Checks that every acknowledged write is applied once despite network and leader failures.

`make exactly-once MINUTES=60` runs this test for longer, with many seeds.
"""

import sqlite3
from collections.abc import Iterator
from typing import Any

import pytest

from tests.driver.exactly_once.ledger import INSERT, SCHEMA, CommitStatus, Ledger
from tests.driver.exactly_once.scenario import Scenario

SECONDS = 12.0


@pytest.fixture(scope="module")
def scenario() -> Iterator[Scenario]:
    with Scenario(seed=20) as scenario:
        yield scenario


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["threads", "tasks"])
def test_acknowledged_writes_apply_once_and_unknown_writes_at_most_once(
    scenario: Scenario, mode: str
) -> None:
    faults, leader_faults, before = (
        scenario.faults.total(),
        scenario.leader_faults.total(),
        scenario.ledger.outcome_counts(),
    )
    scenario.run(mode, SECONDS)
    assert scenario.anomalies() == []
    # Check that faults were injected and that the workers still made progress.
    assert scenario.faults.total() > faults
    assert scenario.leader_faults.total() > leader_faults
    assert scenario.ledger.outcome_counts()["done"] > before["done"]


@pytest.fixture
def table() -> Any:
    table = sqlite3.connect(":memory:")
    table.executescript(SCHEMA)
    table.execute("INSERT INTO counter VALUES(1, 0)")
    yield table
    table.close()


def anomalies(table: Any, status: CommitStatus, written: int) -> list[str]:
    for _ in range(written):
        table.execute(INSERT, (1, "1.1"))
    ledger = Ledger()
    ledger.note(1, "1.1", status, 1)
    return ledger.anomalies(table)


@pytest.mark.parametrize(
    ("status", "written"),
    [
        (CommitStatus.DONE, 0),
        (CommitStatus.DONE, 2),
        (CommitStatus.UNKNOWN, 2),
        (CommitStatus.NEVER, 1),
    ],
)
def test_ledger_detects_wrong_row_count(table: Any, status: CommitStatus, written: int) -> None:
    (anomaly,) = anomalies(table, status, written)
    assert anomaly == f"1.1: {status.value}, 1 rows per execution, but found {written}"


@pytest.mark.parametrize(
    ("status", "written"),
    [
        (CommitStatus.DONE, 1),
        (CommitStatus.UNKNOWN, 0),
        (CommitStatus.UNKNOWN, 1),
        (CommitStatus.NEVER, 0),
    ],
)
def test_ledger_accepts_correct_row_count(table: Any, status: CommitStatus, written: int) -> None:
    assert anomalies(table, status, written) == []


def test_ledger_checks_trigger_effects(table: Any) -> None:
    table.execute("UPDATE counter SET n = 1")
    (anomaly,) = Ledger().anomalies(table)
    assert anomaly == "worker 1: 1 counted, 0 in the ledger"


def test_ledger_checks_lastrowid(table: Any) -> None:
    table.execute(INSERT, (1, "1.1"))
    ledger = Ledger()
    ledger.note(1, "1.1", CommitStatus.DONE, 1, last_row=7)
    assert ledger.anomalies(table) == ["1.1: lastrowid was 7, but the actual rowid is 1"]
