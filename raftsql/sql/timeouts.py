"""The timeouts that keep one client from blocking the others.

- The statement timeout limits how long a statement executes. Time spent waiting for the write lock
  or for replication doesn't count.
- The transaction timeout limits how long a transaction keeps other writers waiting.
- The idle transaction timeout limits how long they wait while the transaction's client is idle.

The server's settings are the defaults. A connection sends its own values with each statement, and
`TimeoutPolicy` decides which of them apply. These timeouts are independent of a request's
`deadline_ms`, which only says when the client stops waiting for the response.
"""

from typing import Final, NamedTuple

from raftsql_common.request_options import Timeouts

DEFAULT_TIMEOUTS: Final = Timeouts(statement_ms=45_000, transaction_ms=45_000, idle_ms=5_000)
"""The default timeouts.

Each is shorter than the driver's default `timeout`, and so expires before a waiting client gives
up.
"""

MAX_TIMEOUT_MS: Final = 3_600_000
"""The default of the setting `max_timeout_ms`."""


class TimeoutPolicy(NamedTuple):
    """The server's timeout settings."""

    defaults: Timeouts = DEFAULT_TIMEOUTS
    max_ms: int = MAX_TIMEOUT_MS

    def resolve(self, requested: Timeouts, *, may_raise: bool) -> Timeouts:
        """Return a connection's effective timeouts, given the values in `requested`.

        A timeout can exceed its default only if `may_raise` is set.
        """

        def allowed(requested_ms: int, default_ms: int) -> int:
            max_ms = max(default_ms, self.max_ms) if may_raise else default_ms
            return min(requested_ms or default_ms, max_ms)

        return Timeouts(
            allowed(requested.statement_ms, self.defaults.statement_ms),
            allowed(requested.transaction_ms, self.defaults.transaction_ms),
            allowed(requested.idle_ms, self.defaults.idle_ms),
            allowed(requested.uncontended_ms, self.defaults.uncontended_ms),
        )


def timeout_message(name: str, timeout_ms: int, problem: str) -> str:
    """Return the error message for an exceeded timeout.

    `name` is the PRAGMA that sets the timeout.
    """
    return (
        f"{name.replace('_', ' ')} of {timeout_ms / 1000:g} s exceeded: {problem}. To allow more"
        f" time, run PRAGMA {name} = MILLISECONDS (requires the write role; limited by"
        f" max_timeout_ms), or change the server setting {name}_ms"
    )


def statement_timeout_message(timeout_ms: int) -> str:
    problem = "the statement was stopped, and nothing was applied"
    return timeout_message("statement_timeout", timeout_ms, problem)
