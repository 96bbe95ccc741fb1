"""The expiry of idle write sessions."""

from typing import Final

from raftsql.replica.replica import Replica
from raftsql.replica.requests import CommandReply, Write
from raftsql.sql.commands import CommandKind, encode

EXPIRY_INTERVAL_MS: Final = 60_000
"""Interval in milliseconds between the log entries with which the leader expires idle sessions."""


class WriteSessionExpiry:
    """Periodically proposes a command that expires idle write sessions.

    The command contains the time elapsed on the leader's monotonic clock, so all replicas expire
    the same sessions regardless of their wall clocks.

    That clock stands still while a command waits for the write lock. No client can use its session
    meanwhile, so a long transaction would otherwise expire all of them, including its own.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._since_ms: int | None = None
        """The time from which this leader counts, or None if it has proposed no command yet."""
        self._is_pending = False

    def check(self, now_ms: int) -> None:
        if not self._replica.leads:
            self._since_ms = None
            self._is_pending = False
        elif self._since_ms is None:
            self._propose(passed_ms=0)
        elif not self._is_pending and now_ms - self._since_ms > EXPIRY_INTERVAL_MS:
            self._propose(passed_ms=now_ms - self._since_ms)

    def postpone(self) -> None:
        """Don't count the time since the latest command."""
        self._since_ms = self._replica.node.now

    def _propose(self, *, passed_ms: int) -> None:
        self._since_ms = self._replica.node.now
        self._is_pending = True
        reply = CommandReply(self._finished, self._finished)
        self._replica.write(Write(CommandKind.EXPIRE_SESSIONS, encode(passed_ms), reply))

    def _finished(self, *_: object) -> None:
        self._since_ms = self._replica.node.now
        self._is_pending = False
