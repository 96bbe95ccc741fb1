"""Commands have the same results whether they are applied in one batch or one at a time."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftsql.engine.apply import StateMachine
from raftsql.raft.messages import Entry, EntryKind
from raftsql_common.stored_types import Done, ErrorCode, Failed, Parameters, Settings, decode_result
from tests.support.engine import TIMED_OUT, Log, dump

INSERT = "INSERT INTO t(b) VALUES (?)"
KEYED = "INSERT INTO t(a, b) VALUES (?, ?)"
COUNT = "WITH RECURSIVE x(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM x WHERE i < ?) "
TABLES = (
    "CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE, at DEFAULT (datetime('now', 'subsec')),"
    " luck DEFAULT (random()), CHECK (b IS NOT 'bad'))",
    "CREATE TABLE w(a PRIMARY KEY, b) WITHOUT ROWID",
    "CREATE TABLE p(a PRIMARY KEY)",
    "CREATE TABLE c(p REFERENCES p(a))",
)


@pytest.fixture
def log() -> Log:
    log = Log()
    log.script(*TABLES)
    log.open_session(b"one")
    log.open_session(b"two")
    return log


def apply_in_batches(directory: Path, entries: Sequence[Entry], cuts: Sequence[int]) -> list[Any]:
    """Apply `entries` in batches that end at the offsets in `cuts`.

    Return the results and the final state.
    """
    machine = StateMachine.open(directory / "a.db")
    results: list[bytes | None] = []
    for start, stop in zip([0, *cuts], [*cuts, len(entries)], strict=True):
        results += machine.apply(entries[start:stop])
    kept, membership = machine.sessions.contents(), machine.membership
    machine.close()
    return [results, dump(directory / "a.db"), kept, membership]


def check_batching(tmp_path: Path, log: Log) -> list[Any]:
    """Check that batching does not change the outcome, and return the results."""
    (tmp_path / "alone").mkdir()
    (tmp_path / "together").mkdir()
    alone = apply_in_batches(tmp_path / "alone", log.entries, range(1, len(log.entries)))
    together = apply_in_batches(tmp_path / "together", log.entries, [3])
    assert together == alone
    return [None if a is None else decode_result(a) for a in together[0]]


def repeated(log: Log, sql: str, rows: Sequence[Parameters], **header: Any) -> None:
    for row in rows:
        log.sql(sql, row, **header)


def test_batch_returns_result_of_each_command(tmp_path: Path, log: Log) -> None:
    repeated(log, INSERT, [[f"v{n}"] for n in range(50)])
    results = check_batching(tmp_path, log)
    assert results[3:] == [Done(1, n) for n in range(1, 51)]


@pytest.mark.parametrize(
    ("sql", "rows"),
    [
        (KEYED, [[1, 1], [2, 2], [-5, 3], [2**62, 4], [None, 5], ["7", 6], [8.0, 7], ["x", 8]]),
        (INSERT, [[1], ["bad"], [2], [1], [3], ["bad"], ["bad"], [4]]),
        ("INSERT OR IGNORE INTO t(b) VALUES (?)", [[1], [1], [2], [2], [3], ["bad"]]),
        ("INSERT OR REPLACE INTO t(b) VALUES (?)", [[1], [1], [2], [2], [1]]),
        ("REPLACE INTO t(a, b) VALUES (?, ?)", [[1, 1], [2, 1], [1, 2], [9, 9]]),
        ("INSERT OR FAIL INTO t(b) VALUES (?), (?)", [[1, 2], [3, 1], [4, 4], [5, 6]]),
        (
            "INSERT OR ROLLBACK INTO t(b) VALUES (?)",
            [[n] for n in (*range(6), 3, *range(6, 11), 3)],
        ),
        ("INSERT INTO w VALUES (?, 1)", [[1], [2], [1], [3]]),
        ("INSERT INTO c VALUES (?)", [[None], [1], [None]]),
        ("INSERT INTO t(b) VALUES (?) RETURNING a, luck", [[1], [2], [1], [3]]),
        ("UPDATE t SET b = b + 100 WHERE a <= ?", [[0], [1], [9], [2]]),
        ("DELETE FROM t WHERE a >= ?", [[99], [9], [3], [1], [1]]),
        ("INSERT INTO t(b) VALUES (?) ON CONFLICT DO UPDATE SET a = 77", [[1], [1], [2], [1]]),
        ("INSERT INTO t(b) VALUES (randomblob(?))", [[4], [8], [10**10], [4]]),
        ("INSERT INTO t(b) SELECT ? WHERE ?1 > 2", [[1], [3], [2], [4]]),
        (INSERT, [[1], [2, 3], [4], [], [5], None, [6], {"b": 7}, [8]]),
        ("INSERT INTO t(b) VALUES (:b)", [[1], {"b": 2}, {"c": 3}, [4], {"b": 5}]),
        (INSERT, [[1], [2**63], [2], [[3]], [{}], [True], [4.5], ["\U0001f600"], [b"\0"]]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_batching_does_not_change_results(
    tmp_path: Path, log: Log, sql: str, rows: list[Any]
) -> None:
    repeated(log, KEYED, [[n, -n] for n in (1000, 1001, 1002)])
    repeated(log, sql, [rows[0]] * 3)
    repeated(log, sql, rows + rows)
    check_batching(tmp_path, log)


def test_each_command_has_own_clock_and_seed(tmp_path: Path, log: Log) -> None:
    for n, clock_ms in enumerate([10_000, 10_000, 20_000, 15_000, 30_001, 30_002], start=1):
        log.sql(INSERT, [n], clock_ms=clock_ms + 1_800_000_000_000, seed=n)
    check_batching(tmp_path, log)
    rows = dump(tmp_path / "together" / "a.db")["t"]
    timestamps = [row[3][1][-7:-1] for row in rows]
    assert timestamps == ["10.000", "10.000", "20.000", "20.000", "30.001", "30.002"]
    assert len({row[4] for row in rows}) == 6


def test_deferred_keys_are_checked_after_each_command(tmp_path: Path, log: Log) -> None:
    deferred = Settings.FOREIGN_KEYS | Settings.DEFER_FOREIGN_KEYS
    log.sql("INSERT INTO p VALUES (1)")
    repeated(log, "INSERT INTO c VALUES (?)", [[1]] * 5)
    repeated(log, "INSERT INTO c VALUES (?)", [[1], [2], [1], [2]], settings=deferred)
    repeated(log, "INSERT INTO c VALUES (?)", [[1], [2], [1]])
    results = check_batching(tmp_path, log)
    failed = [index for index, result in enumerate(results) if isinstance(result, Failed)]
    assert failed == [10, 12, 14]


def test_timed_out_command_does_not_affect_batch(tmp_path: Path, log: Log) -> None:
    rows = [[n] for n in (*range(8), 10**9, *range(8), 10**9, *range(8))]
    log.sql("INSERT INTO w VALUES (1, 1)")
    repeated(log, f"UPDATE w SET b = ({COUNT} SELECT count(*) FROM x)", rows, checks=200)
    results = check_batching(tmp_path, log)
    assert [a for a in results[3:] if isinstance(a, Failed)] == [TIMED_OUT] * 2
    assert results[-1] == Done(1, 0)


def test_rejects_largest_rowid_in_batch(tmp_path: Path, log: Log) -> None:
    repeated(log, KEYED, [[n, n] for n in (1, 2, 3, 4, 2**63 - 1, 5, 2**63 - 2, 6)])
    repeated(log, INSERT, [[n] for n in "abcdef"])
    results = check_batching(tmp_path, log)
    assert results[7].error_code is ErrorCode.NONDETERMINISTIC
    assert results[9] == Done(1, 2**63 - 2)


def test_deduplicates_retries_within_batch(tmp_path: Path, log: Log) -> None:
    writes = [
        (2, 1),
        (2, 2),
        (2, 3),
        (2, 4),
        (3, 1),
        (2, 5),
        (2, 4),
        (2, 6),
        (9, 1),
        (2, 7),
        (0, 0),
    ]
    for value, (session, sequence) in enumerate(writes):
        log.sql(INSERT, [value], session=session, sequence=sequence)
    repeated(log, INSERT, [["x"], ["x"]], session=3, sequence=7, acknowledged=3)
    repeated(log, INSERT, [["y"], ["y"]], session=3, sequence=3)
    log.sql(INSERT, ["z"], session=3, sequence=8, acknowledged=99)
    repeated(log, INSERT, [["w"]] * 3, session=3, sequence=6)
    results = check_batching(tmp_path, log)
    assert results[9] == results[6]
    assert results[11].error_code is ErrorCode.SESSION_UNKNOWN
    assert results[14] == results[15] == Done(1, 10)
    assert [a.error_code for a in results[-3:]] == [ErrorCode.SEQUENCE_ACKNOWLEDGED] * 3


def test_enforces_unacknowledged_limit_within_batch(
    tmp_path: Path, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftsql.engine.writes.sessions.MAX_UNACKNOWLEDGED", 6)
    for n in range(1, 10):
        log.sql(INSERT, [n], session=2, sequence=n)
    for n in range(10, 25):
        log.sql(INSERT, [n], session=3, sequence=n, acknowledged=n - 1)
    results = check_batching(tmp_path, log)
    rejected = [index for index, result in enumerate(results) if isinstance(result, Failed)]
    assert rejected == [9, 10, 11]
    assert results[9].error_code is ErrorCode.TOO_MANY_SESSIONS


def test_batch_mixes_entry_kinds_and_settings(tmp_path: Path, log: Log) -> None:
    repeated(log, INSERT, [[n] for n in range(5)])
    log.entry(EntryKind.NOOP)
    repeated(log, INSERT, [[n] for n in range(5, 8)])
    log.entry(EntryKind.MEMBERSHIP, log.entries[-1].payload)
    repeated(log, INSERT, [[n] for n in range(8, 11)])
    repeated(log, INSERT, [[n] for n in range(11, 14)])
    repeated(log, INSERT, [[n] for n in range(14, 18)], settings=Settings(0))
    log.many(INSERT, [[18], [19]])
    log.script("CREATE TABLE late(a)")
    repeated(log, INSERT, [[n] for n in range(20, 25)])
    results = check_batching(tmp_path, log)
    assert sum(isinstance(result, Done) for result in results) == 26


def packed(sql: bytes, rest: bytes) -> bytes:
    return b"\x92" + sql + rest


def test_batch_handles_malformed_and_noncanonical_bodies(tmp_path: Path, log: Log) -> None:
    text = msgspec.msgpack.encode(INSERT)
    longer = b"\xdb" + len(INSERT).to_bytes(4, "big") + INSERT.encode()
    bodies = [
        packed(text, b""),
        packed(text, b"\x91"),
        packed(text, b"\x91\x01\x01"),
        packed(text, b"\x05"),
        packed(text, b"\x91\xd4\x01\x01"),
        packed(longer, b"\x91\x63"),
        packed(text, b"\xdc\x00\x01\x64"),
        text[:9],
        b"",
    ]
    repeated(log, INSERT, [[n] for n in range(5)])
    for number, body in enumerate(bodies):
        log.write(msgspec.Raw(body))
        repeated(log, INSERT, [[f"{number}.{n}"] for n in range(3)])
    results = check_batching(tmp_path, log)
    malformed = [a for a in results if isinstance(a, Failed) and "malformed" in a.message]
    assert len(malformed) == 6


def test_gap_in_batch_fails_assertion(tmp_path: Path, log: Log) -> None:
    repeated(log, INSERT, [[n] for n in range(9)])
    machine = StateMachine.open(tmp_path / "a.db")
    with pytest.raises(AssertionError, match="cannot follow"):
        machine.apply([*log.entries[:9], *log.entries[10:]])


texts = st.sampled_from(
    [
        INSERT,
        "INSERT OR ROLLBACK INTO t(b) VALUES (?)",
        "UPDATE t SET b = -a WHERE a % 3 = ?",
        "INSERT INTO c VALUES (?)",
    ]
)
run = st.tuples(
    texts, st.lists(st.integers(0, 20), min_size=1, max_size=8), st.sampled_from([0, 2, 3])
)


@pytest.mark.slow
@settings(max_examples=40, suppress_health_check=list(HealthCheck))
@given(runs=st.lists(run, max_size=8), acknowledges=st.booleans())
def test_batching_does_not_change_generated_workload(
    tmp_path_factory: pytest.TempPathFactory, runs: list[Any], acknowledges: bool
) -> None:
    log = Log()
    log.script(*TABLES)
    log.open_session(b"one")
    log.open_session(b"two")
    for sql, values, session in runs:
        for value in values:
            log.sql(
                sql,
                [value],
                session=session,
                sequence=value + 1,
                acknowledged=value // 2 * acknowledges,
            )
    check_batching(tmp_path_factory.mktemp("made"), log)
