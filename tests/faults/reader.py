"""The entry point of a faulty node's fork server, whose readers inherit its patches.

A reader compares the node's lease with its own clock, so both must have the same clock faults.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from raftsql.reader import __main__ as fork_server
from raftsql.reader.core import Reader
from tests.faults import node


def main() -> None:
    """Install the patches, and run the fork server."""
    directory = Path(os.environ[node.DIRECTORY_VARIABLE])
    node.join(directory)
    record_read_paths(directory / node.READ_PATHS_FILE)
    if bug := os.environ.get(node.READER_BUG_VARIABLE):
        from tests.faults.injected_bugs import inject

        inject(bug)
    fork_server.main()


def record_read_paths(path: Path) -> None:
    """Patch the readers to record on which kind of stream each query has arrived."""
    file = node.open_record(path)
    run = Reader._run

    def recording_run(self: Reader, stream: Any, frame: Any) -> None:
        run(self, stream, frame)
        os.write(file, node.READ_STREAM if stream.has_socket else node.MAIN_STREAM)

    Reader._run = recording_run  # type: ignore[method-assign, assignment]


if __name__ == "__main__":
    main()
