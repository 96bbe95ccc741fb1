"""The watchdog notifies the client when a statement is slow, and fails a statement that ignores an
interrupt.
"""

from __future__ import annotations

from unittest.mock import Mock

from raftsql.engine.interrupt import Interrupter, no_limit
from raftsql.replica.requests import StatementCheck, Write
from raftsql.replica.watchdog import GRACE_MS, NOTICE_MS, Watchdog
from raftsql.sql.commands import CommandKind, ErrorCode

INTERVAL_MS = 100
NOW_MS = 5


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
