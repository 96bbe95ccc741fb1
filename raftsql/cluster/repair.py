"""Serves `raftsql repair`: reports the state of every node, and logs an operator's choice.

`replica/repair/rules.py` describes how the nodes act on that choice.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from raftsql.auth.authenticator import CallRejected
from raftsql.cluster.file_transfer import FileTransfer
from raftsql.cluster.leader_proxy import RetryLater, abort_transaction
from raftsql.raft.messages import NodeId
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.repair.rules import RepairStatus
from raftsql.replica.replica import Health
from raftsql.replica.requests import CommandReply, RequestStage, Write
from raftsql.sql.commands import CommandKind, ErrorCode, encode

COMMIT_SECONDS: Final = 10.0

ABORT_AFTER_SECONDS: Final = 2.0
"""Maximum time that an open transaction may delay the operator's choice."""


async def member_statuses(
    replica_loop: ReplicaLoop, files: FileTransfer, *, elect: bool = False
) -> dict[NodeId, RepairStatus | None]:
    """Return the status of each member, or None for a member that doesn't respond.

    If `elect` is true, stuck nodes may campaign until the cluster has a leader.
    """
    node = replica_loop.node
    if elect:
        node.is_needed = True
    others = [member for member in node.membership.members if member != node.id]
    responses = await asyncio.gather(*(files.repair_status(n, elect=elect) for n in others))
    return {node.id: replica_loop.repair.status(), **dict(zip(others, responses, strict=True))}


async def describe_members(replica_loop: ReplicaLoop, files: FileTransfer) -> dict[str, Any]:
    """Return the fields of an `InspectResponse`."""
    members = replica_loop.node.membership.members
    statuses = await member_statuses(replica_loop, files)
    nodes = []
    for node, status in sorted(statuses.items()):
        release = replica_loop.transport.releases.get(node)
        fields: dict[str, Any] = {
            "node_id": node,
            "address": members[node].address if node in members else "",
            "state": "unreachable" if status is None else status.health.value,
            "fingerprint": release and release.fingerprint,
        }
        if status is not None:
            fields |= {
                "applied_index": status.applied,
                "kept_index": status.kept,
                "reason": status.reason or None,
                "statement": status.statement or None,
                "discarded": status.discarded,
            }
        nodes.append(fields)
    return {"leader": replica_loop.node.leader or None, "nodes": nodes}


def check_can_keep(node: NodeId, statuses: dict[NodeId, RepairStatus | None]) -> RepairStatus:
    """Return the status of `node`. Raise CallRejected if its data can't be kept."""
    if node not in statuses:
        raise CallRejected(f"node {node} is not a member of the cluster")
    status = statuses[node]
    if status is None:
        raise CallRejected(f"node {node} is unreachable; start it, or choose another node")
    if status.health is Health.DAMAGED:
        raise CallRejected(f"the data of node {node} is damaged; choose another node")
    return status


async def keep_data(replica_loop: ReplicaLoop, files: FileTransfer, node: NodeId) -> int:
    """Commit a KEEP_DATA entry on the leader, and return its index.

    Raises CallRejected or RetryLater.
    """
    status = check_can_keep(node, await member_statuses(replica_loop, files))
    if status.committed < replica_loop.node.log.base.index:
        raise CallRejected(
            f"the log of node {node} ends before the leader's log begins, so it can't continue"
            " from its own data; choose another node"
        )
    commit = _Commit()
    reply = CommandReply(rejected=commit.rejected)
    deadline_ms = replica_loop.now_ms() + int(COMMIT_SECONDS * 1000)
    replica_loop.replica.write(
        Write(CommandKind.KEEP_DATA, encode(node), reply, deadline_ms=deadline_ms, observer=commit)
    )
    replica_loop.wake()
    aborting = replica_loop.loop.call_later(
        ABORT_AFTER_SECONDS, abort_transaction, replica_loop, "the cluster is being repaired"
    )
    try:
        return await commit.future
    finally:
        aborting.cancel()


class _Commit:
    """Waits until a write is committed. Its result may never arrive, if the leader is stuck."""

    def __init__(self) -> None:
        self.future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._index = 0

    def reached(self, stage: RequestStage, index: int = 0) -> None:
        if stage is RequestStage.PROPOSED:
            self._index = index
        elif stage is RequestStage.COMMITTED and not self.future.done():
            self.future.set_result(self._index)

    def rejected(self, error_code: ErrorCode, message: str) -> None:
        if not self.future.done():
            is_unknown = error_code is ErrorCode.OUTCOME_UNKNOWN
            self.future.set_exception(CallRejected(message) if is_unknown else RetryLater(message))
