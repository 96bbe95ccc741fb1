"""`python -m tests.api.grpc.impatient_node serve ...`: a node that gives up long before a deadline.

A node normally responds 0.2 s before a call's deadline. On a busy machine, the deadline can pass
first, and the client then gets no trailers. To make this node give up after two seconds, call it
with a timeout of `MARGIN_SECONDS + 2`. The client's default timeout is not affected.

This node never expires sessions. A leader first does so about a second after its election. If that
entry can't commit, later writes time out in the queue, and never reach the log.
"""

import sys
from unittest.mock import patch

from raftsql.api.grpc import database_service
from raftsql.cli.main import main
from raftsql.replica.session_expiry import WriteSessionExpiry
from raftsql_driver.failover.retries import budget_ms
from tests.api.grpc.client import SECONDS

PROGRAM = (sys.executable, "-m", "tests.api.grpc.impatient_node")
MARGIN_SECONDS = 90


def impatient_budget_ms(seconds: float) -> int:
    return budget_ms(seconds - MARGIN_SECONDS if seconds > SECONDS + 1 else seconds)


if __name__ == "__main__":
    with (
        patch.object(database_service, "budget_ms", impatient_budget_ms),
        patch.object(WriteSessionExpiry, "check", lambda *_: None),
    ):
        sys.exit(main(sys.argv[1:]))
