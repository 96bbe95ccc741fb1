"""Makes a real node abort a transaction for exceeding its time limit."""

from __future__ import annotations

import raftsql

FLAGS = ("--transaction-timeout-ms", "1000")
"""Node flags that keep the tests short."""


class Stall:
    """Call it inside a write transaction: it returns when the node has aborted the transaction.

    It waits for a write on another connection, which needs the transaction's write lock. Only the
    first call stalls, so a test of code that wrongly retries fails quickly.
    """

    def __init__(self, url: str) -> None:
        self.calls = 0
        self._url = url

    def __call__(self) -> None:
        self.calls += 1
        if self.calls == 1:
            other = raftsql.connect(self._url, autocommit=True)
            other.execute("CREATE TABLE IF NOT EXISTS stall(a)")
            other.close()
