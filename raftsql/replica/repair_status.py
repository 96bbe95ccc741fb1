"""What a node reports to the other nodes about the health of its database."""

from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from raftsql.raft.messages import NodeId


class Health(Enum):
    """The state of a node's database (see `repair/rules.py`)."""

    HEALTHY = "healthy"
    REOPENING = "reopening"
    """The database is closed for a moment. A leader keeps its leadership."""
    STUCK = "stuck"
    """The database can't apply the next entry."""
    DAMAGED = "damaged"
    """The data is known to be wrong, so no other node may copy it."""


class RepairStatus(NamedTuple):
    """The state of a node's database."""

    node: NodeId
    applied: int
    health: Health = Health.HEALTHY
    unchecked: int = 0
    """The node has compared its own results with the leader's for all entries after this index."""
    kept: int = 0
    """The index of the last KEEP_DATA entry that the database includes."""
    committed: int = 0
    reason: str = ""
    statement: str = ""
    """The SQL of the entry at which the node is stuck. Only administrators may see it."""
    discarded: Sequence[int] = ()
    """The writes that failed on this node's data after an operator chose to keep that data."""
    is_copy: bool = False
    """Whether the data is a snapshot that no verification has confirmed (see `repair/rules.py`)."""
