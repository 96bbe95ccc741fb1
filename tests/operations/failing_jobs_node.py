"""`python -m tests.operations.failing_jobs_node serve …`: a node whose every job fails.

A job that restarts fails in its first run. Once the status has shown that failure and then cleared
it, the node prints a line. A fatal job fails when a file with its name appears in `$FAILING_JOBS`.
"""

import os
import sys
from pathlib import Path
from typing import Any

from raftsql.cli.main import main
from raftsql.databases import child, supervisor
from raftsql.server import node
from raftsql.util import jobs
from raftsql.util.jobs import Job, OnError, Step

PROGRAM = (sys.executable, "-m", "tests.operations.failing_jobs_node")

servers: list[node.NodeServer] = []


class InjectedError(Exception):
    pass


class FailingJob(Job):
    def __init__(self, name: str, step: Step, pauses: Any, on_error: OnError) -> None:
        def failing_step() -> Any:
            switch = Path(os.environ["FAILING_JOBS"], name)
            if switch.exists() if on_error.fatal else not self.failures:
                switch.unlink(missing_ok=True)
                raise InjectedError(f"injected into {name}")
            return step()

        short_pauses = pauses and (min(seconds, 0.5) for seconds in pauses)
        super().__init__(name, failing_step, short_pauses, on_error)

    def _succeeded(self, outcome: Any) -> None:
        was_reported = self.failure and self._is_in_status()
        super()._succeeded(outcome)
        if was_reported and not self._is_in_status():
            os.write(2, f"reported and recovered: {self.name}\n".encode())

    def _is_in_status(self) -> bool:
        return any(f" {self.name} " in problem for problem in servers[0].status().problems)


def inject() -> None:
    create = node.NodeServer.__init__

    def remember(server: node.NodeServer, *arguments: Any) -> None:
        create(server, *arguments)
        servers.append(server)

    node.NodeServer.__init__ = remember
    node.is_loopback = lambda _: False  # For the job that warns of plain text.
    jobs.Job = FailingJob
    supervisor.COMMAND = PROGRAM


if __name__ == "__main__":
    inject()
    if sys.argv[1:]:
        from raftsql.api.console import monitor

        monitor.UNWATCHED_SECONDS = 0.5
        sys.exit(main(sys.argv[1:]))
    child.main()
