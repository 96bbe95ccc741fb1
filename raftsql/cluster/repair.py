"""Serves `raftsql repair`: reports the state of every node, and logs an operator's choice.

`replica/repair/rules.py` describes how the nodes act on that choice.
"""

import asyncio
from typing import Any

from raftsql.auth.authenticator import CallRejected
from raftsql.cluster.file_transfer import FileTransfer
from raftsql.cluster.keep_advice import KEEP_OBSTACLES, keep_advice
from raftsql.cluster.leader_proxy import RetryLater
from raftsql.raft.messages import NodeId
from raftsql.replica.database import Database, RepairStatus, RequestError
from raftsql_common.stored_types import ErrorCode


async def member_statuses(
    database: Database, files: FileTransfer, *, elect: bool = False
) -> dict[NodeId, RepairStatus | None]:
    """Return the status of each member, or None for a member that doesn't respond.

    If `elect` is true, stuck nodes may campaign until the cluster has a leader.
    """
    if elect:
        database.repair.allow_election()
    me = database.group.node_id
    others = [member for member in database.group.membership.members if member != me]
    responses = await asyncio.gather(*(files.repair_status(n, elect=elect) for n in others))
    return {me: database.repair.status(), **dict(zip(others, responses, strict=True))}


async def describe_members(database: Database, files: FileTransfer) -> dict[str, Any]:
    """Return the fields of an `InspectResponse`."""
    members = database.group.membership.members
    statuses = await member_statuses(database, files)
    nodes = []
    for node, status in sorted(statuses.items()):
        release = database.group.releases.get(node)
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
                "is_copy": status.is_copy,
            }
        nodes.append(fields)
    return {"leader": database.group.leader or None, "nodes": nodes}


def check_can_keep(
    node: NodeId, statuses: dict[NodeId, RepairStatus | None], base_index: int = 0
) -> None:
    """Raise CallRejected if `node` can't be kept. The leader's log begins after `base_index`."""
    states = {n: "unreachable" if s is None else s.health.value for n, s in statuses.items()}
    states |= {n: "behind" for n, s in statuses.items() if s and s.committed < base_index}
    problem = KEEP_OBSTACLES.get(states[node]) if node in states else "is not a member"
    if problem:
        raise CallRejected(f"node {node} {problem}; {keep_advice(states)}")


async def keep_data(database: Database, files: FileTransfer, node: NodeId) -> int:
    """Commit a KEEP_DATA entry on the leader, and return its index.

    Raises CallRejected or RetryLater.
    """
    check_can_keep(node, await member_statuses(database, files), database.log.base_index)
    try:
        return await database.repair.keep_data(node)
    except RequestError as error:
        if error.error_code is ErrorCode.OUTCOME_UNKNOWN:
            raise CallRejected(str(error)) from error
        raise RetryLater(str(error)) from error
