"""A statement that exceeds its budget runs again in the writer thread, with the same result."""

from collections.abc import Callable
from typing import Any

import apsw
import pytest

from raftsql.engine.writes import inline
from raftsql.engine.writes.inline import PENALTY_RUNS
from raftsql.sql.cost import MAX_INLINE_SECONDS, MAX_INLINE_STEPS, MAX_INLINE_VALUE_BYTES
from raftsql_common.stored_types import ErrorCode
from tests.support.engine import is_inline
from tests.support.replica_harness import ReplicaHarness

UPDATE = "UPDATE t SET y = abs(y) + 1 WHERE x < 100"
INSERT = "INSERT INTO log SELECT max(length(y)) FROM t"
LOG = "INSERT INTO log VALUES (0)"

TOO_SLOW_MS = int(MAX_INLINE_SECONDS * 1000) + 1

MANY_ROWS = (
    f"WITH n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n LIMIT {MAX_INLINE_STEPS // 3})"
    " INSERT INTO t SELECT i, 10 FROM n"
)
LARGE_VALUE = f"INSERT INTO t VALUES (2, hex(zeroblob({MAX_INLINE_VALUE_BYTES})))"
LARGE_BLOB = f"x'{'00' * (MAX_INLINE_VALUE_BYTES + 1)}'"


class Calls:
    """Replaces abs() on the writer connection, to count its calls and to make them slow."""

    def __init__(self, node: ReplicaHarness) -> None:
        self.inline = self.in_thread = self.duration_ms = 0
        self._io, self._is_in_thread = node.io, False
        self._finish_jobs = node.io.finish_jobs
        node.io.finish_jobs = self._run_thread  # type: ignore[method-assign]
        node.io.machine.connection.create_scalar_function("abs", self.record, 1)

    def _run_thread(self, count: int | None = None) -> None:
        self._is_in_thread = True
        self._finish_jobs(count)
        self._is_in_thread = False

    def record(self, value: Any) -> Any:
        self._io.now += self.duration_ms
        self.in_thread += self._is_in_thread
        self.inline += not self._is_in_thread
        return value

    def during(self, action: Callable[[], object]) -> tuple[int, int]:
        """Return the number of calls in the event loop and in the writer thread."""
        self.inline = self.in_thread = 0
        action()
        return self.inline, self.in_thread


@pytest.fixture
def calls(single_node: ReplicaHarness, monkeypatch: pytest.MonkeyPatch) -> Calls:
    monkeypatch.setattr(inline, "CHECK_STEPS", 4)  # Notice even a single slow row.
    return Calls(single_node)


@pytest.fixture
def node(single_node: ReplicaHarness, calls: Calls) -> ReplicaHarness:
    """Return a leader on which the statements can run inline. `t` has the row (1, 0)."""
    single_node.wrote("CREATE TABLE log (n)")
    single_node.wrote("INSERT INTO t VALUES (1, 0)")
    for is_concurrent in False, True:
        client = single_node.begin(concurrent=is_concurrent)
        for sql in [LOG, LOG, UPDATE, UPDATE, INSERT, INSERT]:
            assert client.execute(sql).done
        client.rollback()
        single_node.settle()
    return single_node


@pytest.mark.parametrize(("growth", "length"), [(MANY_ROWS, 2), (LARGE_VALUE, 65_536)])
def test_batch_keeps_its_order(node: ReplicaHarness, growth: str, length: int) -> None:
    node.wrote(growth)
    replies = [node.write(sql) for sql in (LOG, INSERT, LOG)]
    node.settle()
    assert [reply.done.last_insert_rowid for reply in replies] == [1, 2, 3]
    assert node.rows("SELECT n FROM log") == [[0], [length], [0]]
    assert not is_inline(node.io.machine, INSERT)


def test_slow_statement_leaves_event_loop_for_a_while(node: ReplicaHarness, calls: Calls) -> None:
    node.wrote("INSERT INTO t VALUES (2, 0), (3, 0)")
    assert calls.during(lambda: node.wrote(UPDATE)) == (3, 0)
    calls.duration_ms = TOO_SLOW_MS
    assert calls.during(lambda: node.wrote(UPDATE)) == (1, 3), "it stops after one slow row"
    calls.duration_ms = 0
    for _ in range(PENALTY_RUNS - 1):
        assert calls.during(lambda: node.wrote(UPDATE)) == (0, 3)
    assert calls.during(lambda: node.wrote(UPDATE)) == (3, 0)
    assert node.rows("SELECT DISTINCT y FROM t") == [[PENALTY_RUNS + 2]]


def test_long_batch_ends_before_it_exceeds_the_budget(node: ReplicaHarness, calls: Calls) -> None:
    calls.duration_ms = 2
    replies = [node.write(UPDATE) for _ in range(TOO_SLOW_MS)]
    assert calls.during(node.settle) == (len(replies), 0)
    assert node.rows("SELECT y FROM t") == [[len(replies)]]


@pytest.mark.parametrize("concurrent", [False, True])
def test_transaction_keeps_its_earlier_writes(
    node: ReplicaHarness, calls: Calls, concurrent: bool
) -> None:
    client = node.begin(concurrent=concurrent)
    assert client.execute(LOG).done.last_insert_rowid == 1
    calls.duration_ms = TOO_SLOW_MS
    assert calls.during(lambda: client.execute(UPDATE).done)[0] == 1
    assert calls.in_thread, "the statement has exceeded its budget"
    assert client.execute(LOG).done.last_insert_rowid == 2
    assert client.commit().done
    assert node.rows("SELECT y, (SELECT count(*) FROM log) FROM t") == [[1, 2]]


@pytest.mark.parametrize(("spent_seconds", "times_out"), [(0, True), (1, False)])
def test_timeout_limits_replay_that_is_slower_than_expected(
    node: ReplicaHarness, calls: Calls, spent_seconds: int, times_out: bool
) -> None:
    client = node.begin()
    for _ in range(10):
        assert client.execute(UPDATE).done
    node.io.machine.uncommitted.record_duration(spent_seconds)
    calls.duration_ms = TOO_SLOW_MS
    reply = client.execute(UPDATE, timeout_ms=3 * TOO_SLOW_MS)
    if times_out:
        assert reply.failed.error_code is ErrorCode.STATEMENT_TIMEOUT
    else:
        assert reply.done


def test_abandoned_insert_uses_up_no_rowid(node: ReplicaHarness, calls: Calls) -> None:
    client, sql = node.begin(concurrent=True), "INSERT INTO log VALUES (abs(1))"
    assert [client.execute(sql).done.last_insert_rowid for _ in range(2)] == [1, 2]
    calls.duration_ms = TOO_SLOW_MS
    assert calls.during(lambda: client.execute(sql).done)[0] == 1
    assert client.commit().done
    assert node.rows("SELECT rowid FROM log") == [[1], [2], [3]]


@pytest.mark.parametrize("concurrent", [False, True])
@pytest.mark.parametrize("duration_ms", [0, TOO_SLOW_MS])
@pytest.mark.parametrize("has_changed", [False, True])
def test_earlier_read_is_validated_within_budget(
    node: ReplicaHarness, calls: Calls, concurrent: bool, duration_ms: int, has_changed: bool
) -> None:
    read = "SELECT abs(y) FROM t"
    for _ in range(2):
        node.wrote(read)
    client = node.begin(concurrent=concurrent)
    assert client.select(read).rows == [[0]]
    node.wrote("UPDATE t SET y = ?", int(has_changed))
    calls.duration_ms, calls.inline, calls.in_thread = duration_ms, 0, 0
    replies = client.execute(LOG), client.commit()
    node.settle()
    assert calls.inline
    assert bool(calls.in_thread) is bool(duration_ms)
    assert node.rows("SELECT count(*) FROM log") == [[0 if has_changed else 1]]
    assert not has_changed or replies[1].error_code is ErrorCode.SERIALIZATION


def test_repeating_a_read_causes_no_conflict(node: ReplicaHarness) -> None:
    """The result always differs, but nobody has written to the table."""
    read = "SELECT random() FROM t"
    for _ in range(2):
        node.wrote(read)
    client = node.begin()
    assert client.select(read).rows
    node.wrote(LOG)
    assert client.execute(LOG).done


@pytest.mark.parametrize(
    ("count", "duration_ms", "expected"),
    [
        (3, 0, (3, 0)),
        (3, TOO_SLOW_MS, (1, 3)),
        (8, TOO_SLOW_MS // 3, (4, 8)),
    ],
)
def test_commit_replays_in_event_loop_only_within_budget(
    node: ReplicaHarness, calls: Calls, count: int, duration_ms: int, expected: tuple[int, int]
) -> None:
    client = node.begin(concurrent=True)
    for _ in range(count):
        assert client.execute(UPDATE).done
    node.wrote(LOG)
    calls.duration_ms = duration_ms
    assert calls.during(lambda: client.commit().done) == expected
    assert node.rows("SELECT y FROM t") == [[count]]


@pytest.mark.parametrize(
    ("definition", "sql"),
    [
        (f"ALTER TABLE log ADD b DEFAULT {LARGE_BLOB}", "INSERT INTO log (n) VALUES (abs(1))"),
        (f"ALTER TABLE log ADD b AS (iif(n, {LARGE_BLOB}))", "INSERT INTO log VALUES (abs(1))"),
    ],
    ids=["default", "generated"],
)
def test_large_blob_constant_is_stored(node: ReplicaHarness, definition: str, sql: str) -> None:
    node.wrote(definition)
    for _ in range(3):
        assert node.wrote(f"{sql} RETURNING length(b)").rows == [[MAX_INLINE_VALUE_BYTES + 1]]


def test_large_default_is_part_of_digest(node: ReplicaHarness) -> None:
    """The bytecode doesn't contain the default. Only the preupdate hook evaluates it."""
    node.wrote("CREATE TABLE keyed (k PRIMARY KEY) WITHOUT ROWID")
    node.wrote("INSERT INTO keyed VALUES (1)")
    node.wrote(f"ALTER TABLE keyed ADD b DEFAULT {LARGE_BLOB}")
    digests = set()
    for _ in range(3):
        client = node.begin()
        assert client.execute("DELETE FROM keyed WHERE k = 1").done.changes == 1
        digests.add(node.io.machine.uncommitted.writer.statements.rows.digest)
        client.rollback()
        node.settle()
    assert len(digests) == 1


def test_limit_that_causes_another_error_fails_no_statement(node: ReplicaHarness) -> None:
    """Followers would diverge, because a transaction logs its failed statements.

    The text is too long for APSW's cache, so every run compiles it. SQLite then exceeds the limit
    with the name `alias.column`, and reports "no such table: d".
    """
    column, alias = (letter * (MAX_INLINE_VALUE_BYTES // 2) for letter in "ab")
    node.wrote(f"CREATE TABLE w ({column})")
    node.wrote(f"CREATE VIEW v AS SELECT 1 FROM t, (w {alias} JOIN log)")
    sql = f"WITH d AS (SELECT 1) /* {alias} */ INSERT INTO log SELECT 1 FROM v, d"
    client = node.begin()
    for _ in range(3):
        assert client.execute(sql).done
    assert client.commit().done


@pytest.mark.parametrize("earlier", ["INSERT INTO words VALUES ('a')", "CREATE TABLE other (a)"])
def test_statement_after_complex_work_has_no_budget(
    node: ReplicaHarness, calls: Calls, earlier: str
) -> None:
    node.wrote("CREATE VIRTUAL TABLE words USING fts5(a)")
    client = node.begin()
    for sql in earlier, UPDATE, UPDATE:
        assert client.execute(sql).done
    assert calls.during(lambda: client.execute(UPDATE).done) == (0, 1)


def test_batch_exceeds_budget_on_top_of_unreplicated_commit(leader: ReplicaHarness) -> None:
    leader.wrote("CREATE TABLE log (n)")
    for sql in LOG, LOG, INSERT, INSERT, "DELETE FROM log", LARGE_VALUE:
        leader.wrote(sql)
    client = leader.begin()
    assert client.execute(LOG).done
    commit, replies = client.commit(), [leader.write(sql) for sql in (INSERT, LOG)]
    assert not commit.response_count
    leader.settle()
    assert commit.done
    assert [reply.done.last_insert_rowid for reply in replies] == [2, 3]
    assert leader.rows("SELECT n FROM log") == [[0], [65_536], [0]]


def test_insert_does_not_roll_back_schema_change_in_event_loop(
    node: ReplicaHarness, calls: Calls
) -> None:
    client, insert = node.begin(), "INSERT OR ROLLBACK INTO new VALUES (1)"
    assert client.execute("CREATE TABLE new(a UNIQUE)").done
    for _ in range(3):
        assert client.execute("DELETE FROM new").done
        assert client.execute(insert).done
    node.io.machine.statements.state.listeners.append(lambda: calls.record(None))
    assert calls.during(lambda: client.execute(insert)) == (0, 1)


def test_time_limit_covers_statements_with_few_steps(node: ReplicaHarness) -> None:
    client, machine = node.begin(concurrent=True), node.io.machine
    for _ in range(3):
        assert client.execute(LOG).done
    node.wrote(LOG)
    runs: list[bool] = []

    def run_slowly(_: object, sql: str, __: object) -> bool:
        if sql.startswith("INSERT INTO log"):
            runs.append(
                machine.connection.limit(apsw.SQLITE_LIMIT_LENGTH) == MAX_INLINE_VALUE_BYTES
            )
            node.io.now += TOO_SLOW_MS
        return True

    machine.connection.exec_trace = run_slowly
    assert client.commit().done
    assert runs == [True, False, False, False], "only one statement runs under the budget"
