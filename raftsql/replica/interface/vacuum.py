"""`Database.vacuums`: the leader's part in a VACUUM, which runs on one node at a time.

A VACUUM's log entry changes nothing. It only checks the user's permission, and gives the VACUUM an
index, which the client's session stores. A retry therefore continues the same VACUUM.

The leader keeps no record of the turns. It repeatedly asks all members how far they are
(`replica/vacuum.py`), and starts the next turn when no member is busy. When only its own turn is
left, it hands over, and the client's retry lets the next leader finish. A member obeys only its
current leader, so two leaders can't start turns at the same time. If a member fails in its turn and
doesn't come back, no further turn starts.

A client waits in short polls, each of which reports the progress. If the polls stop, no further
turn starts.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from msgspec import Struct

from raftsql.raft.messages import NO_NODE, Impairment, NodeId
from raftsql.raft.ready import ProposalDropped
from raftsql.replica.condition import describe_impairment
from raftsql.replica.interface.group import RaftGroup, TransferFailed
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.requests import RequestError, not_leader
from raftsql.replica.vacuum import MAX_WAIT_MS, VacuumState, VacuumStatus, skipped
from raftsql.sql.commands import Column, Done, ErrorCode, Failed

log = logging.getLogger("raftsql.replica")

MIN_PAUSE_SECONDS: Final = 0.01
MAX_PAUSE_SECONDS: Final = 0.25

ABANDONED_MS: Final = 3_000
"""Time without a poll after which a VACUUM counts as canceled."""

LONG_WRITE_MS: Final = 500
"""Time after which a holder of the write lock postpones the handover, which would roll it back."""

SUCCESSOR_WAIT_SECONDS: Final = 10.0
"""Time after which the leader is skipped if no voter can take over."""

_SILENT: Final = skipped("is not responding")


class _Round(Struct):
    """This leader's work on one VACUUM."""

    polled_ms: int
    progress: str = "waiting for another VACUUM"
    turn: NodeId = NO_NODE
    """The member whose turn has started, and is not known to be over."""
    turn_seen_ms: int = 0
    """The time of that member's latest response."""
    task: asyncio.Task[Done | Failed] | None = None


class Vacuums:
    """Gives the members their turns on the leader, and takes this node's turns."""

    def __init__(self, loop: ReplicaLoop, group: RaftGroup) -> None:
        self._loop = loop
        self._group = group
        self._rounds: dict[int, _Round] = {}
        self._one_at_a_time = asyncio.Lock()

    def respond(self, index: int, term: int, *, start: bool) -> VacuumStatus:
        """Tell the leader of `term` how far this node is, and start this node's turn if asked."""
        replica = self._loop.replica
        if term != self._group.term:
            return VacuumStatus(VacuumState.BUSY, "is in another term")
        if start:
            replica.vacuum.start(index, leads=replica.leads)
            self._loop.wake()
        return replica.vacuum.poll(index)

    async def poll(self, index: int, seconds: float) -> Done | Failed:
        """Continue the VACUUM at `index` for up to `seconds`, and return its result.

        Raises RequestError with IN_PROGRESS or NOT_LEADER if the client has to poll again.
        """
        self._loop.session_expiry.postpone()  # The client's retries need its session.
        round_ = self._rounds.setdefault(index, _Round(0))
        round_.polled_ms = self._loop.now_ms()
        if (task := round_.task) is None:
            task = round_.task = asyncio.create_task(self._run(index, round_))
            # The exception needs no log entry if the client has stopped polling.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait([task], timeout=seconds)
        if not task.done():
            raise RequestError(ErrorCode.IN_PROGRESS, f"VACUUM: {round_.progress}")
        return task.result()

    async def _run(self, index: int, round_: _Round) -> Done | Failed:
        term, pause = self._group.term, MIN_PAUSE_SECONDS
        try:
            async with self._one_at_a_time:
                while (result := await self._step(index, term, round_)) is None:
                    await asyncio.sleep(pause)
                    pause = min(MAX_PAUSE_SECONDS, 1.2 * pause)
                return result
        finally:
            del self._rounds[index]

    async def _step(self, index: int, term: int, round_: _Round) -> Done | Failed | None:
        """Start the next turn if that is possible. Return the result if no turn is left."""
        group, me = self._group, self._group.node_id
        self._check_wanted(term, round_)
        members = sorted(group.membership.members, key=lambda node: (node == me, node))
        responses = await asyncio.gather(*(self._ask(node, index, term) for node in members))
        statuses = dict(zip(members, responses, strict=True))
        self._check_wanted(term, round_)
        pending = [node for node in members if statuses[node].state is VacuumState.PENDING]
        if statuses.get(round_.turn) is _SILENT:
            round_.progress = f"node {round_.turn} has stopped responding during its turn"
            if self._loop.now_ms() - round_.turn_seen_ms < MAX_WAIT_MS:
                return None
            not_started = skipped(f"was not vacuumed, because {round_.progress}")
            return _result(statuses | dict.fromkeys(pending, not_started))
        busy = [node for node in members if statuses[node].state is VacuumState.BUSY]
        round_.turn_seen_ms = self._loop.now_ms()
        if round_.turn not in busy:
            round_.turn = NO_NODE
        if busy:
            round_.progress = f"node {busy[0]} {statuses[busy[0]].reason}"
            return None
        if pending == [me] and group.membership.voters != [me]:
            if (outcome := await self._hand_over(round_)) is None:
                return None
            statuses[me] = outcome
        elif pending:
            round_.progress = f"node {pending[0]} {describe_impairment(Impairment.PAUSED)}"
            round_.turn = pending[0]
            await self._ask(pending[0], index, term, start=True)
            return None
        self._check_wanted(term, round_)
        return _result(statuses)

    def _check_wanted(self, term: int, round_: _Round) -> None:
        if self._loop.replica.stopped or not (self._group.leads and self._group.term == term):
            raise RequestError(ErrorCode.NOT_LEADER, not_leader(self._group.leader))
        if self._loop.now_ms() - round_.polled_ms > ABANDONED_MS:
            log.warning("a VACUUM was canceled by its client, so no further node starts")
            raise RequestError(ErrorCode.IN_PROGRESS, "VACUUM: waiting for the client")

    async def _ask(self, node: NodeId, index: int, term: int, start: bool = False) -> VacuumStatus:
        if node == self._group.node_id:
            return self.respond(index, term, start=start)
        if node not in self._group.silent_peers(election_timeouts=2):
            files = self._loop.transport.files
            if (status := await files.vacuum(node, index, term, start=start)) is not None:
                return status
            peer = self._loop.node.status().peers.get(node)
            if peer is not None and peer.impairment is Impairment.PAUSED:
                return VacuumStatus(VacuumState.BUSY, describe_impairment(peer.impairment))
        return _SILENT

    async def _hand_over(self, round_: _Round) -> VacuumStatus | None:
        """Try to transfer leadership. Return this node's outcome if no voter can take over."""
        me = self._group.node_id
        if self._is_in_long_write():
            round_.progress = f"node {me} is waiting for a long write"
            return None
        round_.progress = f"node {me} is transferring leadership"
        try:
            await self._group.transfer_leadership(
                NO_NODE, seconds=SUCCESSOR_WAIT_SECONDS, give_up=self._is_in_long_write
            )
        except (ProposalDropped, TransferFailed) as error:
            if self._group.leads and not self._is_in_long_write():
                return skipped(f"is the leader, and can't hand over: {error}")
        return None

    def _is_in_long_write(self) -> bool:
        return self._loop.replica.lock.held_ms(self._loop.now_ms()) > LONG_WRITE_MS


def _result(statuses: dict[NodeId, VacuumStatus]) -> Done | Failed:
    """Return one row for each skipped node, or an error if no node was vacuumed."""
    left_out = {n: s for n, s in sorted(statuses.items()) if s.state is VacuumState.SKIPPED}
    if not left_out:
        return Done(-1, 0)
    reasons = "; ".join(f"node {node} {status.reason}" for node, status in left_out.items())
    log.warning("VACUUM has skipped %d of %d nodes: %s", len(left_out), len(statuses), reasons)
    if len(left_out) == len(statuses):
        message = f"VACUUM was skipped on every node: {reasons}. The data is unchanged"
        return Failed(ErrorCode.SQL, next(iter(left_out.values())).code, message)
    columns = [Column("skipped_node", None), Column("reason", None)]
    return Done(-1, 0, columns, [[n, f"the node {s.reason}"] for n, s in left_out.items()])
