"""Checks that every acknowledged write is applied once despite network and leader failures.

`make exactly-once MINUTES=60` runs this test for longer, with many seeds.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import Any

import pytest

from tests.driver.exactly_once.ledger import INSERT, SCHEMA, CommitStatus, Ledger
from tests.driver.exactly_once.scenario import World

SECONDS = 12.0


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    with World(seed=20) as world:
        yield world


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.parametrize("colour", ["threads", "tasks"])
def test_acknowledged_writes_apply_once_and_unknown_writes_at_most_once(
    world: World, colour: str
) -> None:
    faults, blows, before = world.faults.total(), world.blows.total(), world.ledger.fates()
    world.run(colour, SECONDS)
    assert world.anomalies() == []
    # Check that faults were injected and that the workers still made progress.
    assert world.faults.total() > faults
    assert world.blows.total() > blows
    assert world.ledger.fates()["done"] > before["done"]


@pytest.fixture
def table() -> Any:
    table = sqlite3.connect(":memory:")
    table.executescript(SCHEMA)
    table.execute("INSERT INTO counter VALUES(1, 0)")
    yield table
    table.close()


def anomalies(table: Any, fate: CommitStatus, written: int) -> list[str]:
    for _ in range(written):
        table.execute(INSERT, (1, "1.1"))
    ledger = Ledger()
    ledger.note(1, "1.1", fate, 1)
    return ledger.anomalies(table)


@pytest.mark.parametrize(
    ("fate", "written"),
    [
        (CommitStatus.DONE, 0),
        (CommitStatus.DONE, 2),
        (CommitStatus.UNKNOWN, 2),
        (CommitStatus.NEVER, 1),
    ],
)
def test_ledger_detects_wrong_row_count(table: Any, fate: CommitStatus, written: int) -> None:
    (found,) = anomalies(table, fate, written)
    assert found == f"1.1: {fate.value}, 1 rows per execution, but found {written}"


@pytest.mark.parametrize(
    ("fate", "written"),
    [
        (CommitStatus.DONE, 1),
        (CommitStatus.UNKNOWN, 0),
        (CommitStatus.UNKNOWN, 1),
        (CommitStatus.NEVER, 0),
    ],
)
def test_ledger_accepts_correct_row_count(table: Any, fate: CommitStatus, written: int) -> None:
    assert anomalies(table, fate, written) == []


def test_ledger_checks_trigger_effects(table: Any) -> None:
    table.execute("UPDATE counter SET n = 1")
    (found,) = Ledger().anomalies(table)
    assert found == "worker 1: 1 counted, 0 in the ledger"


def test_ledger_checks_lastrowid(table: Any) -> None:
    table.execute(INSERT, (1, "1.1"))
    ledger = Ledger()
    ledger.note(1, "1.1", CommitStatus.DONE, 1, last_row=7)
    assert ledger.anomalies(table) == ["1.1: lastrowid was 7, but the actual rowid is 1"]
