"""Checks Raft's safety properties across all nodes after every step (Raft paper, figure 3).

A script may start nodes with arbitrary logs. The initial logs are assumed to be valid, and only
later changes are checked.
"""

from typing import TYPE_CHECKING

from raftsql.raft.messages import Envelope, NodeId, VoteResponse
from raftsql.raft.ready import RoleName

if TYPE_CHECKING:
    from tests.raft.replica import Replica


class Invariants:
    """Records what the nodes have done, and checks each new state against that history."""

    def __init__(self) -> None:
        self.leaders: dict[int, NodeId] = {}
        self.committed: dict[int, int] = {}
        self.seen: dict[NodeId, tuple[int, int]] = {}
        self.votes: dict[tuple[NodeId, int], NodeId] = {}
        self.reads: dict[tuple[NodeId, int], int] = {}
        """For each read, the highest index that was committed on any node when the read began."""

    def restarted(self, replica: Replica) -> None:
        """Forget a restarted node's term and commit index, which may not have been durable."""
        self.seen.pop(replica.id, None)

    def sent(self, envelope: Envelope) -> None:
        """Check that a node votes at most once per term, even across restarts."""
        message = envelope.message
        if isinstance(message, VoteResponse) and message.granted and not message.pre:
            candidate = self.votes.setdefault((envelope.source, message.term), envelope.target)
            assert candidate == envelope.target, (
                f"node {envelope.source} voted for {candidate} and {envelope.target}"
                f" in term {message.term}"
            )

    def asked(self, node: NodeId, request: int) -> None:
        """Record the start of a read, which must see every entry committed so far."""
        self.reads[node, request] = max(self.committed, default=0)

    def check(self, replicas: dict[NodeId, Replica]) -> None:
        """Check every running node against the recorded history."""
        for replica in replicas.values():
            if replica.node is not None:
                self._check_local_state(replica)
                self._check_leader(replica)
                self._check_committed(replica)
                self._check_reads(replica)

    def _check_local_state(self, replica: Replica) -> None:
        node, log = replica.running, replica.running.log
        assert log.base.index <= log.applied <= log.committed <= log.last.index, (
            f"log indexes out of order on node {node.id}"
        )
        assert log.applied <= log.stored <= log.last.index, f"invalid stored index on {node.id}"
        assert log.last.term <= node.term, "entry term exceeds the node's term"
        assert log.stored <= log.base.index or replica.disk.holds(log.position(log.stored)), (
            f"the stored entries of node {node.id} are not durable"
        )
        term, committed = self.seen.get(node.id, (0, 0))
        assert node.term >= term, "term decreased"
        assert log.committed >= committed, "commit index decreased"
        self.seen[node.id] = (node.term, log.committed)

    def _check_leader(self, replica: Replica) -> None:
        node = replica.running
        if node.status().role is RoleName.LEADER:
            first = self.leaders.setdefault(node.term, node.id)
            assert first == node.id, f"two leaders in term {node.term}: {first} and {node.id}"

    def _check_committed(self, replica: Replica) -> None:
        log = replica.running.log
        for index in range(log.base.index, log.committed + 1):
            term = log.term(index)
            assert term is not None
            known = self.committed.setdefault(index, term)
            assert known == term, f"entry {index} was committed in terms {known} and {term}"

    def _check_reads(self, replica: Replica) -> None:
        for request, index in replica.granted.items():
            required = self.reads.get((replica.id, request), 0)
            assert index >= required, (
                f"stale read {request}: index {index}, but {required} was committed"
            )
