"""`python -m tests.operations.failing_apply_node serve ...`: a node that fails to apply marked
entries."""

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
    """Make entries that contain MARK fail with SQLITE_INTERNAL, on this node only."""
    original_apply = StateMachine.apply

    def apply(self: Any, entries: Sequence[Entry], **options: Any) -> list[bytes | None]:
        if any(e.index > self.applied.index and MARK in e.payload for e in entries):
            error = apsw.InternalError("injected failure")
            error.result = error.extendedresult = apsw.SQLITE_INTERNAL
            with self.guard:
                raise error
        return original_apply(self, entries, **options)

    StateMachine.apply = apply  # type: ignore[method-assign]


if __name__ == "__main__":
    inject()
    sys.exit(main(sys.argv[1:]))
