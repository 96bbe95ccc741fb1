"""Checks that a real node starts and stops a query that never ends."""

from contextlib import closing
from typing import Final

import raftsql
from tests.support.waiting import WAIT_TIMEOUT_SECONDS

_COUNT: Final = (
    "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c{}) SELECT count(*) FROM c"
)
ENDLESS: Final = _COUNT.format("")

FLAGS: Final = ("--max-read-workers", "1", "--statement-timeout-ms", "600000")
"""With these flags, an endless query occupies the node's only read worker until it is canceled."""

BUSY_CPU_SECONDS: Final = 0.3
"""A node that has used this much CPU time since it received a statement is running it."""


def assert_read_worker_is_free(url: str) -> None:
    """Run a query that is too expensive to run outside a read worker."""
    with closing(raftsql.connect(url, autocommit=True, timeout=WAIT_TIMEOUT_SECONDS)) as connection:
        assert connection.execute(_COUNT.format(" LIMIT 1000000")).fetchall() == [(1_000_000,)]
