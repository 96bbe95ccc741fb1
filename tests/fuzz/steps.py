"""The steps of a round of the `replicas` fuzzer.

Any sequence of steps is valid, so a failing round can be shrunk by leaving steps out. A step that
makes no sense in the current state, such as a `Commit` without a `Begin`, does nothing.
"""

from dataclasses import dataclass
from typing import Final

from raftsql_common.stored_types import Value

MAX_CHECKS: Final = 500
"""The number of progress handler calls after which a statement times out by default."""


@dataclass(frozen=True)
class Execute:
    """Run one statement. A query outside a transaction runs on a reader of each node."""

    sql: str
    parameters: list[Value] | None = None


@dataclass(frozen=True)
class ExecuteMany:
    sql: str
    rows: list[list[Value]]


@dataclass(frozen=True)
class Script:
    """Run several statements as one atomic write, outside a transaction. Each ends with `;`."""

    statements: list[str]


Request = Execute | ExecuteMany | Script


@dataclass(frozen=True)
class Timeout:
    """Interrupt a request after `checks` calls of the progress handler."""

    request: Request
    checks: int


@dataclass(frozen=True)
class Begin:
    pass


@dataclass(frozen=True)
class Commit:
    pass


@dataclass(frozen=True)
class Rollback:
    pass


@dataclass(frozen=True)
class Toggle:
    """Turn one of the client's `Settings` on or off."""

    setting: str


@dataclass(frozen=True)
class Watch:
    """Start or stop recording changes for the change feed."""

    is_on: bool


@dataclass(frozen=True)
class Replicate:
    """Commit the leader's log, and apply it on the leader. This ends the leader's batch."""


@dataclass(frozen=True)
class CatchUp:
    """Apply the committed entries on a follower, in batches of `batch` entries."""

    node: int
    batch: int


@dataclass(frozen=True)
class Restart:
    """Reopen a node's database. If the node is the leader, it loses its uncommitted work."""

    node: int


@dataclass(frozen=True)
class Elect:
    """Change the leader. Only the first `kept` uncommitted entries survive."""

    node: int
    kept: int


@dataclass(frozen=True)
class Verify:
    """Compare the data of each node, without waiting for followers that lag behind."""


Step = (
    Request | Timeout | Begin | Commit | Rollback | Toggle
    | Watch | Replicate | CatchUp | Restart | Elect | Verify
)  # fmt: skip
