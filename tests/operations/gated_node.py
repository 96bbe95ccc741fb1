"""`python -m tests.operations.gated_node serve ...`: a node whose long jobs a test controls.

A VACUUM or an apply doesn't finish while its gate, a file next to the data directory, exists.
"""

import sys
import time
from collections.abc import Callable
from enum import Enum
from pathlib import Path
from typing import Any
from unittest.mock import patch

from raftsql.cli.main import main
from raftsql.engine.apply import StateMachine
from raftsql.replica import handover, loop

PROGRAM = (sys.executable, "-m", "tests.operations.gated_node")


class Gate(Enum):
    VACUUM = "vacuum"
    APPLY = "apply"

    def path(self, data: Path) -> Path:
        return data.with_suffix(f".{self.value}")

    def before(self, job: Callable[..., Any]) -> Callable[..., Any]:
        def wait_and_run(machine: StateMachine, *arguments: Any, **options: Any) -> Any:
            gate = self.path(machine.path.parent)
            while gate.exists() and not machine.interrupter.is_shutting_down:
                time.sleep(0.02)
            return job(machine, *arguments, **options)

        return wait_and_run


if __name__ == "__main__":
    with (
        patch.object(loop, "vacuum", Gate.VACUUM.before(loop.vacuum)),
        patch.object(StateMachine, "apply", Gate.APPLY.before(StateMachine.apply)),
        patch.object(handover, "GRACE_MS", 60_000),  # The test's client may be slow.
    ):
        sys.exit(main(sys.argv[1:]))
