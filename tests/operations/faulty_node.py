"""`python -m tests.operations.faulty_node serve ...`: a node with faults that tests can turn on.

- If the file `DATA_DIR.sine` exists, `sin` returns the number in that file in all writes.
- If the file `DATA_DIR.fails` exists, entries that contain `MARK` fail with SQLITE_INTERNAL.
- If the file `DATA_DIR.crashes` exists, `sin` kills the node.
- While the file `DATA_DIR.paused` exists, `sin` blocks, and so does receiving a file.
- While the file `DATA_DIR.slow` exists, the replay of each write takes `SLOW_SECONDS` more.
"""

import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import apsw

from raftsql import engine
from raftsql.cli.main import main
from raftsql.engine.apply import StateMachine
from raftsql.engine.writes.log_replay import replay as original_replay
from raftsql.raft.messages import Entry
from raftsql.replica.files.file_store import PartialFile

MARK = b"fail to apply"

SLOW_SECONDS = 0.05


def inject(directory: Path) -> None:
    original_write = PartialFile.write
    original_connect, original_apply = StateMachine._connect, StateMachine.apply

    def pause() -> None:
        while directory.with_suffix(".paused").exists():
            time.sleep(0.01)

    def sine(_: object) -> int:
        if directory.with_suffix(".crashes").exists():
            os.kill(os.getpid(), signal.SIGKILL)
        pause()
        file = directory.with_suffix(".sine")
        return int(file.read_text()) if file.exists() else 0

    def write(self: PartialFile, data: bytes) -> None:
        original_write(self, data)
        pause()

    def connect(self: Any) -> None:
        original_connect(self)
        self.connection.create_scalar_function(
            "sin",
            sine,
            1,
            deterministic=True,
            flags=apsw.SQLITE_INNOCUOUS,
        )

    def apply(self: Any, entries: Sequence[Entry], **options: Any) -> list[bytes | None]:
        is_marked = any(e.index > self.applied.index and MARK in e.payload for e in entries)
        if is_marked and directory.with_suffix(".fails").exists():
            error = apsw.InternalError("injected failure")
            error.result = error.extendedresult = apsw.SQLITE_INTERNAL
            with self.guard:
                raise error
        return original_apply(self, entries, **options)

    def replay(*arguments: Any, **options: Any) -> bytes:
        if directory.with_suffix(".slow").exists():
            time.sleep(SLOW_SECONDS)
        return original_replay(*arguments, **options)

    engine.apply.replay = replay  # type: ignore[attr-defined]
    PartialFile.write = write  # type: ignore[method-assign]
    StateMachine._connect = connect  # type: ignore[method-assign]
    StateMachine.apply = apply  # type: ignore[method-assign]


if __name__ == "__main__":
    inject(Path(sys.argv[sys.argv.index("--data-dir") + 1]))
    sys.exit(main(sys.argv[1:]))
