"""`python -m tests.operations.crashing_node serve …`: a node that crashes on marked statements.

The faults are injected by patching, because the server has no option to enable them.
"""

import os
import signal
import sys
import time
from typing import Any

from raftsql.cli.main import main
from raftsql.engine.statements.runner import Statements
from raftsql.replica.write_queue import watchdog

INSTANT_CRASH = "/* crash */"

SLOW_CRASH = "/* out of memory */"


def inject() -> None:
    run = Statements.run

    def crashing_run(statements: Any, work: Any, body: bytes, *rest: Any) -> Any:
        if SLOW_CRASH.encode() in body:
            time.sleep(2.0)
        if SLOW_CRASH.encode() in body or INSTANT_CRASH.encode() in body:
            os.kill(os.getpid(), signal.SIGKILL)
        return run(statements, work, body, *rest)

    Statements.run = crashing_run
    watchdog.NOTICE_MS, watchdog.GRACE_MS = 200, 500


if __name__ == "__main__":
    inject()
    sys.exit(main(sys.argv[1:]))
