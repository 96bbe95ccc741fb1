"""The entry point of a soaked node: the real server, with short intervals and small thresholds.

`python -m tests.faults.soak.node LEAK serve ...` runs a node. LEAK may be empty. The node starts
the process of its second database in the same way, with nothing after LEAK.
"""

import os
import sys
from typing import Any, Final
from unittest.mock import patch

from raftsql.cli import main as cli
from tests.faults.soak.leaks import LEAKS

CONSTANTS: Final = {
    "raftsql.auth.authenticator.TOKEN_SECONDS": 30,
    "raftsql.backup.listing.SEGMENTS_PER_DIRECTORY": 10,
    "raftsql.backup.rules.BASE_MS": 10_000,
    "raftsql.replica.checkpoints.rules.MAX_WAL_BYTES": 2 << 20,
    "raftsql.replica.checkpoints.rules.MAX_WAL_FILE_BYTES": 6 << 20,
    "raftsql.replica.session_expiry.EXPIRY_INTERVAL_MS": 5_000,
    "raftsql.replica.reads.worker_pool.IDLE_MS": 3_000,
    "raftsql.storage.journal.SEGMENT_BYTES": 1 << 20,
}
"""The values that have no setting. Every cycle must be short, or it would look like growth."""

ARCHIVE_RETENTION_SECONDS: Final = 15


def program(leak: str) -> tuple[str, ...]:
    return sys.executable, "-m", "tests.faults.soak.node", leak


def _prefer_oldest_worker() -> None:
    """Keep one read worker busy, or the short idle time would end it and hide its leaks.

    At a third of the default rate or less, that worker is sometimes idle for too long anyway.
    """
    from raftsql.replica.reads.worker_pool import WorkerPool

    choose_host = WorkerPool._choose_host

    def choose_oldest(self: Any, user: int) -> Any:
        self._idle = dict(sorted(self._idle.items(), key=lambda item: -item[0]._number))
        return choose_host(self, user)

    patch.object(WorkerPool, "_choose_host", choose_oldest).start()


def main(leak: str, *arguments: str) -> int:
    os.environ.update(cli._GRPC_ENVIRONMENT)  # The patches import gRPC before `main` can do this.
    for name, value in CONSTANTS.items():
        patch(name, value).start()
    # Other modules copy some of the constants on import.
    from raftsql.backup.archiver import Archiver
    from raftsql.databases import child
    from raftsql.sql import tree

    tree.load()  # A follower may first need the parser at any time, and then grows by 30 MB.

    class ForgetfulArchiver(Archiver):
        def __init__(self, *positional: Any, **options: Any) -> None:
            options["keep_seconds"] = ARCHIVE_RETENTION_SECONDS
            super().__init__(*positional, **options)

    patch("raftsql.server.node.Archiver", ForgetfulArchiver).start()
    patch("raftsql.databases.supervisor.COMMAND", program(leak)).start()
    _prefer_oldest_worker()
    if leak:
        LEAKS[leak]()
    return cli.main(list(arguments)) if arguments else child.main()


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
