"""The watchdog notifies the client when a statement is slow, and fails a statement that ignores an
interrupt.
"""

from typing import Any
from unittest.mock import Mock

import apsw
import pytest

from raftsql.engine.statements.compiler import Compiler
from raftsql.engine.statements.interrupt import POSTPONED, Interrupter, no_limit
from raftsql.replica.requests import MAX_OVERLAP_MS, StatementCheck, Write
from raftsql.replica.write_queue.watchdog import GRACE_MS, NOTICE_MS, Watchdog
from raftsql.sql.commands import CommandKind
from raftsql_common.stored_types import ErrorCode
from tests.support.replica_harness import ReplicaHarness

INTERVAL_MS = 100
NOW_MS = 5
DEADLINE_MS = 60_000


def start(interrupter: Interrupter) -> tuple[Write, Mock]:
    reply = Mock()
    write = Write(CommandKind.WRITE, b"", reply)
    interrupter.start(StatementCheck(write, lambda: NOW_MS, lambda _: None))
    return write, reply


def is_stuck_within(ms: int, watchdog: Watchdog, interrupter: Interrupter) -> bool:
    interrupter()
    return any(watchdog.check(interrupter) for _ in range(ms // INTERVAL_MS))


def test_slow_statement_gets_one_notice_and_continues() -> None:
    watchdog, interrupter = Watchdog(INTERVAL_MS), Interrupter()
    _, reply = start(interrupter)
    assert not is_stuck_within(NOTICE_MS, watchdog, interrupter)
    assert not reply.method_calls
    assert not is_stuck_within(10 * GRACE_MS, watchdog, interrupter)
    reply.executing.assert_called_once()


def test_postponed_statement_may_finish_a_long_step_unless_it_is_cancelled() -> None:
    watchdog, interrupter = Watchdog(INTERVAL_MS), Interrupter()
    write, reply = start(interrupter)
    check = interrupter.check
    assert isinstance(check, StatementCheck)
    check.can_postpone = lambda: True
    check.extend(-2 * MAX_OVERLAP_MS)
    assert not is_stuck_within(10 * GRACE_MS, watchdog, interrupter)
    assert interrupter.error is POSTPONED
    write.cancelled = True
    assert is_stuck_within(GRACE_MS, watchdog, interrupter)
    assert [call.args[0] for call in reply.rejected.call_args_list] == [ErrorCode.CANCELLED]


def test_each_statement_gets_a_full_grace_period() -> None:
    watchdog, interrupter = Watchdog(INTERVAL_MS), Interrupter()
    for _ in range(2):
        write, reply = start(interrupter)
        write.cancelled = True
        assert not is_stuck_within(GRACE_MS, watchdog, interrupter)
    assert is_stuck_within(INTERVAL_MS, watchdog, interrupter)
    write.reply.rejected(ErrorCode.NOT_LEADER, "a second response, which the driver would retry")
    assert [call.args[0] for call in reply.rejected.call_args_list] == [ErrorCode.CANCELLED]


def test_client_gets_definite_error_at_its_deadline() -> None:
    watchdog, interrupter = Watchdog(INTERVAL_MS), Interrupter()
    write, reply = start(interrupter)
    assert not is_stuck_within(INTERVAL_MS, watchdog, interrupter)
    write.deadline_ms = NOW_MS
    assert not is_stuck_within(INTERVAL_MS, watchdog, interrupter)
    reply.rejected.assert_called_once()
    assert is_stuck_within(GRACE_MS, watchdog, interrupter)
    reply.rejected.assert_called_once()


def test_replay_is_never_stuck() -> None:
    watchdog, interrupter = Watchdog(INTERVAL_MS), Interrupter()
    interrupter.start(no_limit)
    interrupter.is_shutting_down = True
    assert not is_stuck_within(10 * GRACE_MS, watchdog, interrupter)


# The watchdog must see all SQL that a client's request causes.


class Hang:
    """Simulates one call into SQLite that outlasts every timeout."""

    def __init__(self, node: ReplicaHarness) -> None:
        self._node = node
        self.verdicts: list[bool] = []
        """Whether the watchdog has noticed each hang."""

    def __call__(self) -> int:
        io, watchdog = self._node.io, Watchdog(INTERVAL_MS)
        io.now += DEADLINE_MS
        io.machine.enforce_limits()
        checks = range(2 * GRACE_MS // INTERVAL_MS)
        self.verdicts.append(any(watchdog.check(io.machine.interrupter) for _ in checks))
        return 0

    def in_abs(self) -> None:
        """Hang whenever the writer connection calls abs()."""
        self._node.io.machine.connection.create_scalar_function(
            "abs", lambda _: self(), 1, deterministic=True, flags=apsw.SQLITE_INNOCUOUS
        )


@pytest.mark.parametrize("concurrent", [False, True])
def test_sees_repeated_read(single_node: ReplicaHarness, concurrent: bool) -> None:
    node, hang = single_node, Hang(single_node)
    client = node.begin(concurrent=concurrent)
    client.select("SELECT abs(y) FROM t")
    node.wrote("INSERT INTO t VALUES (1, 1)")
    hang.in_abs()
    reply = client.execute("DELETE FROM t", deadline_ms=node.now + DEADLINE_MS)
    node.settle()
    assert hang.verdicts == [True]
    assert reply.error_code is ErrorCode.TIMEOUT
    assert node.rows("SELECT x FROM t") == [[1]]


def test_sees_internal_query_that_evaluates_generated_column(single_node: ReplicaHarness) -> None:
    """Before a table is dropped, an internal query looks for rows that refer to the table."""
    node, hang = single_node, Hang(single_node)
    node.wrote("INSERT INTO t VALUES (1, 1)")
    node.wrote("CREATE TABLE child (n, parent AS (abs(n)) REFERENCES t ON DELETE CASCADE)")
    node.wrote("INSERT INTO child VALUES (1)")
    hang.in_abs()
    reply = node.write("DROP TABLE t", deadline_ms=node.now + DEADLINE_MS)
    node.settle()
    assert hang.verdicts == [True]
    assert reply.error_code is ErrorCode.TIMEOUT


@pytest.mark.parametrize("concurrent", [False, True])
def test_sees_compilation_for_reserved_rowids(
    single_node: ReplicaHarness, monkeypatch: pytest.MonkeyPatch, concurrent: bool
) -> None:
    node, hang, describe = single_node, Hang(single_node), Compiler.describe
    assert node.begin(concurrent=True).execute("INSERT INTO t (y) VALUES (1)").done

    def slow_describe(self: Compiler, sql: str, user: int) -> Any:
        hang()
        return describe(self, sql, user)

    monkeypatch.setattr(Compiler, "describe", slow_describe)
    client = node.begin(concurrent=concurrent)
    reply = client.execute("INSERT INTO t (y) VALUES (2)", deadline_ms=node.now + DEADLINE_MS)
    node.settle()
    assert hang.verdicts == [True]
    assert reply.error_code is ErrorCode.TIMEOUT
