"""Checks a history against the *oracle*, which runs one transaction at a time on sqlite3.

The invariant is that **no application can tell that its transaction was replayed, or that others
ran at the same time.** The checker shares no code with the driver or the nodes.
"""

import sqlite3
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from itertools import combinations, pairwise, permutations
from typing import Any, NamedTuple

from tests.serial_oracle.history import Outcome, Transaction, describe
from tests.serial_oracle.workload import SCHEMA, SCHEMA_QUERIES, TABLES, add_functions

TIMES_APPLIED = {Outcome.COMMITTED: {1}, Outcome.ROLLED_BACK: {0}, Outcome.UNKNOWN: {0, 1}}


class Anomaly(NamedTuple):
    rule: str
    description: str


def find_anomalies(history: list[Transaction], cluster: Any) -> Iterator[Anomaly]:
    """Check a history, and the final state that the connection `cluster` sees."""
    by_name = {each.name: each for each in history}
    names = cluster.execute("SELECT name FROM commits ORDER BY position")
    serial = [by_name[name] for (name,) in names]
    yield from _check_outcomes(history, serial)
    yield from _check_real_time_order(serial)
    yield from _check_mutual_exclusion(serial)
    yield from _check_timestamps(serial)
    with closing(sqlite3.connect(":memory:", isolation_level=None, cached_statements=0)) as oracle:
        oracle.executescript(f"PRAGMA foreign_keys = ON; {SCHEMA}")
        add_functions(oracle)
        yield from _check_results(oracle, serial, list(filter(_is_checked_reader, history)))
        yield from _check_final_state(oracle, cluster)


def _is_checked_reader(each: Transaction) -> bool:
    """A holder of the write lock may see a commit that is later lost, but then it can't commit."""
    return not each.writes and (each.outcome is Outcome.COMMITTED or not each.follows_conflict)


def _check_outcomes(history: list[Transaction], serial: list[Transaction]) -> Iterator[Anomaly]:
    applied = Counter(serial)
    for each in history:
        if each.writes and applied[each] not in TIMES_APPLIED[each.outcome]:
            yield Anomaly("outcome", f"{each}: {each.outcome.value}, applied {applied[each]} times")


def _check_real_time_order(serial: list[Transaction]) -> Iterator[Anomaly]:
    for earlier, later in combinations(serial, 2):
        if later.committed_at < earlier.began_at:
            yield Anomaly("order", f"{later} follows {earlier}, which began after its commit")


def _check_mutual_exclusion(serial: list[Transaction]) -> Iterator[Anomaly]:
    for holder, other in permutations(serial, 2):
        if holder.locked_at < other.locked_at < holder.commit_called_at:
            yield Anomaly("lock", f"{other} got the lock while {holder} had it, and both committed")


def _check_timestamps(serial: list[Transaction]) -> Iterator[Anomaly]:
    """Check that each time was current, and that time never goes backward under the lock."""
    timestamps = [(each, timestamp) for each in serial for timestamp in each.timestamps]
    for each, timestamp in timestamps:
        if not timestamp.called_ms <= timestamp.value_ms <= timestamp.returned_ms:
            yield Anomaly("time", f"{each} saw a time outside its call: {timestamp}")
    locked = [(each, time.value_ms) for each, time in timestamps if each.level != "CONCURRENT"]
    for (earlier, earlier_ms), (later, later_ms) in pairwise(locked):
        if later_ms < earlier_ms:
            yield Anomaly("time", f"{later} saw {later_ms} after {earlier} saw {earlier_ms}")


def _check_results(
    oracle: sqlite3.Connection, serial: list[Transaction], readers: list[Transaction]
) -> Iterator[Anomaly]:
    """Repeat the writers in order. Each reader must match one state that it could have seen."""
    unmatched = {reader: _visible_states(reader, serial) for reader in readers}

    def match_readers(state: int) -> None:
        for reader, states in list(unmatched.items()):
            if state in states and not _repeat(oracle, reader):
                del unmatched[reader]

    match_readers(0)
    for state, writer in enumerate(serial, 1):
        for difference in _repeat(oracle, writer):
            yield Anomaly("result", f"{writer}: {difference}")
        match_readers(state)
    for reader in unmatched:
        yield Anomaly("result", f"{reader} matches no state of its lifetime: {reader.steps}")


def _visible_states(reader: Transaction, serial: list[Transaction]) -> range:
    """Return the possible numbers of writers that precede `reader`."""
    before = (n for n, each in enumerate(serial, 1) if each.committed_at < reader.began_at)
    after = (n for n, each in enumerate(serial) if reader.committed_at < each.commit_called_at)
    return range(max(before, default=0), min(after, default=len(serial)) + 1)


def _repeat(oracle: sqlite3.Connection, transaction: Transaction) -> list[str]:
    """Run a transaction, and return the differences from what the application has seen."""
    differences = []
    oracle.execute("BEGIN")
    for call, seen in transaction.steps:
        try:
            cursor = getattr(oracle, call.method)(call.sql, call.parameters)
            expected = describe(cursor, cursor.fetchall())
        except sqlite3.Error as error:
            expected = type(error).__name__
        if seen not in (None, expected):
            differences.append(f"{call} returned {seen} instead of {expected}")
    try:
        oracle.execute("COMMIT")
    except sqlite3.Error as error:
        oracle.rollback()
        differences.append(f"COMMIT should have failed: {error}")
    return differences


def _check_final_state(oracle: sqlite3.Connection, cluster: Any) -> Iterator[Anomaly]:
    for sql in (*(f"SELECT * FROM {table} ORDER BY 1" for table in TABLES), *SCHEMA_QUERIES):
        stored = set(map(repr, cluster.execute(sql)))
        expected = set(map(repr, oracle.execute(sql)))
        if stored != expected:
            yield Anomaly("state", f"{sql} has {stored - expected} instead of {expected - stored}")
