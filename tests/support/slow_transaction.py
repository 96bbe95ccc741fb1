"""Makes a real node abort a transaction for exceeding its time limit."""

import raftsql

FLAGS = ("--transaction-timeout-ms", "1000")
"""Node flags that keep the tests short."""


class Stall:
    """A callable that blocks inside a write transaction until the node aborts that transaction.

    The callable runs a write on a second connection, which blocks until the transaction loses the
    write lock. Only the first call blocks. If the code under test wrongly retries the transaction,
    the test therefore fails quickly.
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
