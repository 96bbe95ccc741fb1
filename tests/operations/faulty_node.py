"""`python -m tests.operations.faulty_node serve ...`: a node with faults that tests can turn on.

- If the file `DATA_DIR.sine` exists, `sin` returns the number in that file in all writes.
- If the file `DATA_DIR.fails` exists, entries that contain `MARK` fail with SQLITE_INTERNAL.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import apsw

from raftsql.cli.main import main
from raftsql.engine.apply import StateMachine
from raftsql.raft.messages import Entry

MARK = b"fail to apply"


def inject() -> None:
    original_connect, original_apply = StateMachine._connect, StateMachine.apply

    def connect(self: Any) -> None:
        original_connect(self)
        file = self.path.parent.with_suffix(".sine")
        self.connection.create_scalar_function(
            "sin",
            lambda _: int(file.read_text()) if file.exists() else 0,
            1,
            deterministic=True,
            flags=apsw.SQLITE_INNOCUOUS,
        )

    def apply(self: Any, entries: Sequence[Entry], **options: Any) -> list[bytes | None]:
        is_marked = any(e.index > self.applied.index and MARK in e.payload for e in entries)
        if is_marked and self.path.parent.with_suffix(".fails").exists():
            error = apsw.InternalError("injected failure")
            error.result = error.extendedresult = apsw.SQLITE_INTERNAL
            with self.guard:
                raise error
        return original_apply(self, entries, **options)

    StateMachine._connect = connect  # type: ignore[method-assign]
    StateMachine.apply = apply  # type: ignore[method-assign]


if __name__ == "__main__":
    inject()
    sys.exit(main(sys.argv[1:]))
