"""Changes to a Raft node that mypy must reject. This file is type-checked, and never run.

If mypy accepts one of the marked lines, it fails on the unused `type: ignore` comment.
"""

from raftsql.raft.interface import NodeView
from raftsql.replica.replica import Replica


def owner_cannot_bypass_inputs(replica: Replica) -> None:
    node = replica.node
    node.log.truncate(3)  # type: ignore[attr-defined]
    node.log.committed = 3  # type: ignore[misc]
    alias = node.log
    alias.committed = 3  # type: ignore[misc]
    node.term += 1  # type: ignore[misc]
    node.disk.is_slow = False  # type: ignore[misc]
    node.become_follower(3)  # type: ignore[attr-defined]
    node.role.tick()  # type: ignore[attr-defined]
    node.history.append([])  # type: ignore[attr-defined]


def observer_cannot_pass_inputs(node: NodeView) -> None:
    node.propose([b""])  # type: ignore[attr-defined]
    node.commit(3)  # type: ignore[attr-defined]
