"""Tests of the checkers for local reads and spread reads, with handwritten histories."""

from dataclasses import replace

import pytest

from tests.driver.exactly_once.ledger import CommitStatus
from tests.faults.checkers.barrier_reads import (
    LOCAL,
    MIN_LOCAL_READS,
    check,
    local_coverage,
    spread_coverage,
)
from tests.faults.history import NEVER_ENDED, Operation

READER, OTHER = 1, 2


def done(name: str, start: float, result: object = None, client: int = READER) -> Operation:
    """Return a successful operation that takes one second."""
    return Operation(client, name, None, None, start, start + 1, CommitStatus.DONE, result)


def read(start: float, *values: int, client: int = READER) -> Operation:
    return replace(done("read", start, list(values), client), level="session", node=LOCAL)


def stale(start: float, value: int, max_staleness: float) -> Operation:
    return replace(read(start, value), level="stale", argument=max_staleness)


def unknown(operation: Operation) -> Operation:
    return replace(operation, status=CommitStatus.UNKNOWN, end=NEVER_ENDED, result=None)


WRITE = done("write", 0, 5, OTHER)
RESTORE = done("restore", 0, 1000, OTHER)
BARRIER = done("barrier", 2)

VALID = {
    "own write": [done("write", 0, 5), read(2, 5)],
    "own write with unknown outcome": [unknown(done("write", 0)), read(2, 4)],
    "another client's write": [WRITE, read(2, 4)],
    "another client's read": [read(0, 5, client=OTHER), read(2, 4)],
    "write before barrier": [WRITE, BARRIER, read(4, 5)],
    "write during barrier": [done("write", 1.5, 5, OTHER), BARRIER, read(4, 4)],
    "failed barrier": [WRITE, replace(BARRIER, status=CommitStatus.NEVER), read(4, 4)],
    "another client's barrier": [WRITE, replace(BARRIER, client=OTHER), read(4, 4)],
    "restore with unknown outcome": [unknown(RESTORE), BARRIER, read(4, 4)],
    "write within max_staleness": [WRITE, stale(2, 4, 1.5)],
    "stale read goes backward": [stale(0, 5, 1), stale(2, 4, 1)],
}

INVALID = {
    "own write": [done("write", 0, 5), read(2, 4)],
    "read goes backward": [read(0, 5), read(2, 4)],
    "write before barrier": [WRITE, BARRIER, read(4, 4)],
    "restore before barrier": [RESTORE, BARRIER, read(4, 999)],
    "write beyond max_staleness": [WRITE, stale(2, 4, 0.5)],
    "restore beyond max_staleness": [RESTORE, stale(2, 999, 0.5)],
    "mixed rows": [read(0, 5, 1000)],
}


@pytest.mark.parametrize("name", VALID)
def test_accepts_valid_history(name: str) -> None:
    assert check(VALID[name]) == []


@pytest.mark.parametrize("name", INVALID)
def test_reports_violation_with_witness(name: str) -> None:
    assert [violation.witness for violation in check(INVALID[name])] == [INVALID[name]]


def test_late_acknowledgment_of_older_write_does_not_hide_restore() -> None:
    late = read(4, 5)
    history = [RESTORE, done("write", 0.5, 5, client=3), BARRIER, late]
    assert [violation.witness for violation in check(history)] == [[RESTORE, BARRIER, late]]


def test_margin_extends_max_staleness() -> None:
    history = [WRITE, stale(2.05, 4, 1)]
    assert check(history)
    assert not check(history, margin=0.1)


READS = [read(4 + number, 1000) for number in range(MIN_LOCAL_READS)]
REMOTE = replace(read(50, 1000), node="127.0.0.1:4001")

GAPS = {
    "too few local reads": ([RESTORE, BARRIER, *READS[1:], REMOTE], [3]),
    "mostly remote reads": ([RESTORE, BARRIER, *READS, *[REMOTE] * 100], [3]),
    "client without local reads": ([RESTORE, BARRIER, *READS, replace(REMOTE, client=OTHER)], [3]),
    "no snapshot": ([RESTORE, BARRIER, *READS], []),
    "no local read after snapshot": ([RESTORE, BARRIER, *READS, REMOTE], [40]),
    "no acknowledged restore": ([unknown(RESTORE), BARRIER, *READS], [3]),
    "no barrier after restore": ([BARRIER, done("restore", 2, 1000, OTHER), *READS], [3]),
    "no local read after barrier": ([RESTORE, *READS, done("barrier", 40), REMOTE], [3]),
}


def test_complete_history_has_no_coverage_gap() -> None:
    assert local_coverage([RESTORE, BARRIER, *READS, REMOTE], [3]) == []


@pytest.mark.parametrize("name", GAPS)
def test_reports_coverage_gap(name: str) -> None:
    assert len(local_coverage(*GAPS[name])) == 1


@pytest.mark.parametrize(("reads_per_node", "is_covered"), [(50, True), (500, False)])
def test_reads_that_move_only_at_failovers_are_not_spread(
    reads_per_node: int, is_covered: bool
) -> None:
    reads = [replace(read(n, 0), node=str(n // reads_per_node % 3)) for n in range(1500)]
    assert (spread_coverage(reads) == []) == is_covered
