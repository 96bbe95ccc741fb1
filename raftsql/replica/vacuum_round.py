"""The leader's part in a VACUUM, which runs on one node at a time.

A VACUUM's log entry changes nothing. It only checks the user's permission, and gives the VACUUM an
index, which the client's session stores. A retry therefore continues the same VACUUM.

The leader keeps no record of the members' runs. It repeatedly asks all members how far they are
(`vacuum.py`), and starts the next one when no member is busy. When only the leader is left, it
hands over, and the client's retry lets the next leader finish. A member obeys only its current
leader, so two leaders can't start members at the same time. If a member fails in its run and
doesn't come back, no further member starts.

A client waits in short polls, each of which reports the progress. If the polls stop, no further
member starts.

A `VacuumRound` performs no I/O. Its caller asks the `peers`, passes their responses to `next`, and
carries out the step that it returns, until that step is `Finish`.
"""

import logging
from collections.abc import Mapping
from typing import Final, NamedTuple

from raftsql.raft.interface import NodeView
from raftsql.raft.messages import NO_NODE, Impairment, NodeId
from raftsql.replica.handover import LONG_WRITE_MS
from raftsql.replica.replica import Replica
from raftsql.replica.requests import RequestError, not_leader
from raftsql.replica.vacuum import MAX_WAIT_MS, RUNNING, VacuumState, VacuumStatus, skipped
from raftsql_common.stored_types import Column, Done, ErrorCode, Failed

log = logging.getLogger("raftsql.replica")

MIN_PAUSE_MS: Final = 10
MAX_PAUSE_MS: Final = 250

ABANDONED_MS: Final = 3_000
"""Time without a poll after which a VACUUM counts as canceled."""


SUCCESSOR_WAIT_MS: Final = 10_000
"""Time after which the leader is skipped if no voter can take over."""

_SILENT: Final = skipped("is not responding")


class StartPeer(NamedTuple):
    """Tell a peer to start, and ask again after a pause."""

    node: NodeId
    ms: int = MIN_PAUSE_MS


class AskAgain(NamedTuple):
    """Ask again after a pause."""

    ms: int


class Finish(NamedTuple):
    """The round is over. After a RequestError, the client has to poll again."""

    result: Done | Failed | RequestError


class VacuumRound:
    """This leader's work on the VACUUM at `index`."""

    def __init__(self, replica: Replica, index: int, rounds: dict[int, VacuumRound]) -> None:
        """Join the node's `rounds` until `close`. Only the oldest of them proceeds."""
        self._replica = replica
        self._node: NodeView = replica.node
        self._rounds = rounds
        rounds[index] = self
        self.index = index
        self.term = replica.node.term
        self.polled_ms = replica.io.now_ms()
        """The time of the client's latest poll."""
        self.progress = "waiting for another VACUUM"
        self._pause_ms = MIN_PAUSE_MS
        self._started = NO_NODE
        """The member that was told to start, and is not known to have finished."""
        self._started_seen_ms = 0
        """The time of that member's latest response."""
        self._is_handing_over = False
        self._own_outcome: VacuumStatus | None = None
        """Why this node is skipped, once its handover has failed."""

    def close(self) -> None:
        del self._rounds[self.index]

    def peers(self) -> list[NodeId]:
        """Return the peers to ask before the next step."""
        limit_ms = 2 * self._node.config.election_timeout_ms
        peers = {} if self._must_wait else self._node.status().peers
        return sorted(node for node, peer in peers.items() if peer.last_contact_ms < limit_ms)

    def next(
        self, responses: Mapping[NodeId, VacuumStatus | None], now_ms: int
    ) -> StartPeer | AskAgain | Finish:
        """Return the next step. A response is None if the call has failed."""
        replica = self._replica
        node = self._node
        if replica.stopped or (node.leader, node.term) != (node.id, self.term):
            return Finish(RequestError(ErrorCode.NOT_LEADER, not_leader(node.leader)))
        if now_ms - self.polled_ms > ABANDONED_MS:
            log.warning("a VACUUM was canceled by its client, so no further node starts")
            return Finish(RequestError(ErrorCode.IN_PROGRESS, "VACUUM: waiting for the client"))
        # A peer that was not asked has an unknown state, unless it is silent.
        is_informed = not self._must_wait and responses.keys() >= set(self.peers())
        if is_informed and (step := self._decide(self._statuses(responses), now_ms)) is not None:
            return step
        self._pause_ms = min(MAX_PAUSE_MS, round(1.2 * self._pause_ms))
        return AskAgain(self._pause_ms)

    @property
    def _must_wait(self) -> bool:
        return self._is_handing_over or next(iter(self._rounds)) != self.index

    def _statuses(
        self, responses: Mapping[NodeId, VacuumStatus | None]
    ) -> dict[NodeId, VacuumStatus]:
        """Return the status of each member, in the order in which the members start."""
        statuses = {}
        for node, peer in sorted(self._node.status().peers.items()):
            is_running = node in responses and peer.impairment is Impairment.VACUUM
            statuses[node] = responses.get(node) or (RUNNING if is_running else _SILENT)
        own = self._replica.vacuum.poll(self.index)
        statuses[self._node.id] = self._own_outcome or own
        return statuses

    def _decide(
        self, statuses: dict[NodeId, VacuumStatus], now_ms: int
    ) -> StartPeer | Finish | None:
        me = self._node.id
        pending = [n for n, status in statuses.items() if status.state is VacuumState.PENDING]
        if statuses.get(self._started) is _SILENT:
            self.progress = f"node {self._started} has stopped responding during its run"
            if now_ms - self._started_seen_ms < MAX_WAIT_MS:
                return None
            not_started = skipped(f"was not vacuumed, because {self.progress}")
            return Finish(_result(statuses | dict.fromkeys(pending, not_started)))
        busy = [n for n, status in statuses.items() if status.state is VacuumState.BUSY]
        self._started_seen_ms = now_ms
        if self._started not in busy:
            self._started = NO_NODE
        if busy:
            self.progress = f"node {busy[0]} {statuses[busy[0]].reason}"
        elif not pending:
            return Finish(_result(statuses))
        elif pending == [me] and self._node.membership.voters != [me]:
            self._hand_over()
        else:
            self._started = pending[0]
            self.progress = f"node {self._started} {RUNNING.reason}"
            if self._started != me:
                return StartPeer(self._started)
            self._replica.vacuum.respond(self.index, self.term, start=True)
        return None

    def _hand_over(self) -> None:
        if self._is_in_long_write():
            self.progress = f"node {self._node.id} is waiting for a long write"
            return
        self.progress = f"node {self._node.id} is transferring leadership"
        self._is_handing_over = True
        self._pause_ms = MIN_PAUSE_MS
        self._replica.hand_over(
            NO_NODE, SUCCESSOR_WAIT_MS, give_up=self._is_in_long_write, done=self._handed_over
        )

    def _handed_over(self, failure: str) -> None:
        self._is_handing_over = False
        if failure and not self._is_in_long_write():
            self._own_outcome = skipped(f"is the leader, and can't hand over: {failure}")

    def _is_in_long_write(self) -> bool:
        return self._replica.lock.held_ms(self._replica.io.now_ms()) > LONG_WRITE_MS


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
