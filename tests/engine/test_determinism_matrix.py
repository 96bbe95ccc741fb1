"""Replicas with different clocks, caches, batching and restarts end up with identical data."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import apsw
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftsql.engine.apply import StateMachine
from raftsql.engine.functions.system_clock import UNIX_EPOCH_JULIAN_MS
from raftsql.engine.statements.headers import HEADER_BYTES
from raftsql.raft.messages import Entry
from raftsql.sql.classify import Deterministic, Pinned, Rejected
from raftsql.sql.request_checks import statement_info
from raftsql_common.stored_types import Done, Failed, decode_result
from tests.engine.matrix import CASES, Case
from tests.support.engine import CLOCK_MS, Harness, Log, dump


class OtherClock(apsw.VFS):
    """A base VFS whose clock is decades ahead."""

    def __init__(self) -> None:
        self.vfs_name = f"other-clock-{id(self)}"
        super().__init__(self.vfs_name, "")

    def xCurrentTimeInt64(self) -> int:
        return UNIX_EPOCH_JULIAN_MS + 4_000_000_000_000


def cache(machine: StateMachine, size: int) -> None:
    machine.statements.execute_internal(f"PRAGMA cache_size = {size}")


def apply_in_one_batch(path: Path, entries: Sequence[Entry]) -> list[bytes | None]:
    machine = StateMachine.open(path)
    cache(machine, -64_000)
    results = machine.apply(entries)
    machine.close()
    return results


def apply_singly_with_restarts(path: Path, entries: Sequence[Entry]) -> list[bytes | None]:
    results = []
    machine = StateMachine.open(path)
    for number, entry in enumerate(entries):
        if number % 9 == 4:
            machine.close()
            machine = StateMachine.open(path)
            cache(machine, 10)
        apsw.randomness(number % 50)
        results += machine.apply([entry])
    machine.close()
    return results


def apply_in_sevens_with_other_clock(path: Path, entries: Sequence[Entry]) -> list[bytes | None]:
    results = []
    below = OtherClock()
    machine = StateMachine.open(path, vfs=below.vfs_name)
    apsw.randomness(0)
    for start in range(0, len(entries), 7):
        results += machine.apply(entries[start : start + 7])
    machine.close()
    return results


STRATEGIES = (apply_in_one_batch, apply_singly_with_restarts, apply_in_sevens_with_other_clock)


def check_replicas_agree(directory: Path, log: Log) -> list[Any]:
    """Apply the log in three ways, check that the replicas agree, and return the results."""
    all_results = [
        strategy(directory / f"{strategy.__name__}.db", log.entries) for strategy in STRATEGIES
    ]
    dumps = [dump(directory / f"{strategy.__name__}.db") for strategy in STRATEGIES]
    for results in all_results[1:]:
        for entry, ours, theirs in zip(log.entries, all_results[0], results, strict=True):
            assert ours == theirs, entry.payload[HEADER_BYTES:]
    for contents in dumps[1:]:
        assert contents.keys() == dumps[0].keys()
        for name, rows in contents.items():
            assert rows == dumps[0][name], f"table {name} differs"
    return [decode_result(result) for result in all_results[0] if result is not None]


ERRORS = {
    "CREATE TABLE g2(a, b AS (random()))": "prohibited in generated columns",
    "CREATE INDEX i3 ON log(random())": "prohibited in index expressions",
    "INSERT INTO k VALUES (-1, 'ok')": "CHECK constraint",
    "INSERT INTO k2 VALUES (0), (1)": "CHECK constraint",
    "INSERT INTO st VALUES ('no', 1, 1)": "datatype mismatch",
    "INSERT INTO ai(b) VALUES ('no number left')": "is full",
    "UPDATE parent SET a = a + 1000 WHERE a % 2": "FOREIGN KEY constraint",
    "INSERT INTO child VALUES ('nobody', 1, 1)": "FOREIGN KEY constraint",
    "INSERT INTO nowhere VALUES (1)": "no such table",
    "INSERT INTO base VALUES (1, 2, 3)": "has 2 columns",
    "UPDATE log SET k = total_changes()": "virtual tables",
    "INSERT INTO base(v) VALUES (CAST(x'ff' AS TEXT)) RETURNING v": "not valid UTF-8",
}
"""The statements that pass validation and then fail, each with a part of its error."""


@pytest.mark.slow
def test_every_statement_has_same_effect_on_three_replicas(tmp_path: Path) -> None:
    log = Log()
    for case in CASES:
        log.sql(case.sql)
    results = check_replicas_agree(tmp_path, log)
    for case, result in zip(CASES, results, strict=True):
        if case.sql in ERRORS:
            assert ERRORS[case.sql] in result.message
        else:
            # This test bypasses the validator, so a rejected trigger fails only when it fires.
            fails = case.validation == "rejected" and not case.sql.startswith("CREATE TRIGGER")
            assert isinstance(result, Failed) is fails, case.sql


@pytest.mark.parametrize("case", CASES, ids=[case.sql[:60] for case in CASES])
def test_every_statement_has_expected_validation_result(case: Case) -> None:
    kinds = {"deterministic": Deterministic, "pinned": Pinned, "rejected": Rejected}
    assert isinstance(statement_info(case.sql).validation, kinds[case.validation])


CLOCKS = [
    "CURRENT_TIMESTAMP",
    "CURRENT_DATE",
    "CURRENT_TIME",
    "datetime('now', 'subsec')",
    "julianday()",
    "strftime('%s %f')",
    "unixepoch('now', '-1 day')",
    "timediff('now', '2020-01-01')",
]


def test_time_values_match_plain_sqlite_with_same_clock(harness: Harness) -> None:
    class Fixed(apsw.VFS):
        now = 0

        def xCurrentTimeInt64(self) -> int:
            return UNIX_EPOCH_JULIAN_MS + self.now

    vfs = Fixed("plain-sqlite-fixed-clock", "")
    plain = apsw.Connection(":memory:", vfs="plain-sqlite-fixed-clock")
    create = "CREATE TABLE t(a, b DEFAULT CURRENT_TIMESTAMP, c DEFAULT (datetime('now')))"
    plain.execute(create)
    harness.sql(create)
    for number, expression in enumerate(CLOCKS * 3):
        vfs.now = CLOCK_MS + number * 1_234_567
        text = f"INSERT INTO t(a) VALUES ({expression}), ({expression})"
        plain.execute(text)
        harness.sql(text, clock_ms=vfs.now)
    everything = "SELECT typeof(a), a, b, c FROM t ORDER BY rowid"
    assert harness.rows(everything) == plain.execute(everything).fetchall()
    assert len({row[3] for row in harness.rows(everything)}) == len(CLOCKS) * 3


def test_random_differs_per_row_and_per_command(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    harness.many("INSERT INTO t VALUES (?)", [[n] for n in range(100)])
    harness.sql("UPDATE t SET a = random()")
    first = {a for (a,) in harness.rows("SELECT a FROM t")}
    harness.sql("UPDATE t SET a = random()")
    second = {a for (a,) in harness.rows("SELECT a FROM t")}
    assert len(first) == len(second) == 100
    assert not first & second


atoms = st.sampled_from(
    ["a", "b", "rowid", "random()", "datetime('now')", "1", "2.5", "'x'", "x'00'", "NULL"]
)
expressions = st.recursive(
    atoms,
    lambda inner: st.one_of(
        st.tuples(inner, st.sampled_from(["+", "||", "=", "<", "%", "AND"]), inner).map(
            lambda t: f"({t[0]} {t[1]} {t[2]})"
        ),
        inner.map(lambda e: f"typeof({e})"),
        inner.map(lambda e: f"coalesce({e}, hex(randomblob(2)))"),
    ),
    max_leaves=5,
)
statements = st.one_of(
    expressions.map(lambda e: f"INSERT INTO t(a, b) SELECT {e}, a FROM t LIMIT 20"),
    expressions.map(lambda e: f"UPDATE t SET a = {e}"),
    expressions.map(lambda e: f"UPDATE OR REPLACE t SET b = {e}"),
    expressions.map(lambda e: f"DELETE FROM t WHERE {e} RETURNING *"),
    expressions.map(lambda e: f"INSERT OR ROLLBACK INTO u SELECT {e} FROM t"),
    expressions.map(lambda e: f"INSERT OR FAIL INTO u SELECT {e} FROM t"),
    expressions.map(lambda e: f"REPLACE INTO u SELECT {e} FROM t"),
    st.just("INSERT INTO t(a) VALUES (1), (2), (3)"),
    st.just("VACUUM"),
    st.just("ANALYZE"),
)


@pytest.mark.slow
@settings(max_examples=40, suppress_health_check=list(HealthCheck))
@given(texts=st.lists(statements, min_size=3, max_size=20))
def test_generated_statements_have_same_effect_on_replicas(
    tmp_path_factory: pytest.TempPathFactory, texts: list[str]
) -> None:
    log = Log()
    log.sql("CREATE TABLE t(a, b UNIQUE, c DEFAULT (random()))")
    log.sql("CREATE TABLE u(a UNIQUE)")
    log.sql("INSERT INTO t(a, b) VALUES (1, 1), ('x', 2), (NULL, NULL)")
    for text in texts:
        log.sql(text)
    results = check_replicas_agree(tmp_path_factory.mktemp("made_up"), log)
    assert isinstance(results[2], Done)
