"""`Database.state`: the replicated facts that a node keeps in memory."""

from functools import lru_cache

from raftsql.raft import membership
from raftsql.raft.interface import NodeView
from raftsql.raft.messages import NodeId
from raftsql.replica.repair.rules import Repair
from raftsql.replica.replica import Replica
from raftsql.sql.access import Access
from raftsql.sql.commands import Metadata


class AppliedState:
    """Users, sessions and other facts as of the last entry that this node has applied."""

    def __init__(self, replica: Replica, repair: Repair) -> None:
        self._replica = replica
        self._node: NodeView = replica.node
        self._io = replica.io
        self._repair = repair

    @property
    def access(self) -> Access:
        """The users and grants, including committed changes that a stuck node could not apply."""
        return self._repair.access

    @property
    def has_joined(self) -> bool:
        """Whether this node has applied the entry that added it to the cluster.

        If so, `access` contains every user who was created before the node joined.
        """
        return _lists(self._io.machine.membership, self._node.id)

    @property
    def includes_earlier_terms(self) -> bool:
        """Whether everything that earlier leaders have committed is applied."""
        log = self._node.log
        return log.term(log.applied) == self._node.term

    @property
    def cluster_version(self) -> int:
        return self._io.machine.cluster.version

    @property
    def metadata(self) -> Metadata:
        return self._io.machine.metadata

    @property
    def clock_ms(self) -> int:
        """The timestamp of the latest command."""
        return self._io.machine.clock_ms

    def session_owner(self, session: int) -> int | None:
        """Return the number of a session's user (0 for no user), or None for an unknown session."""
        return self._io.machine.owner(session)

    def is_future_session(self, session: int) -> bool:
        """Return whether this node leads, and has not issued this session number yet.

        A session's number is the log index of the entry that opens the session. The leader reveals
        the number only after applying the entry, so a client that uses it earlier has guessed it.
        """
        log = self._node.log
        is_own = log.term(session) in (None, self._node.term)
        return self._replica.leads and session > log.applied and is_own

    def has_session(self, nonce: bytes) -> bool:
        """Return whether the session that was opened with `nonce` is still open."""
        return self._io.machine.sessions.has_nonce(nonce)

    def stored_result(self, session: int, sequence: int) -> bytes | None:
        """Return the committed result of a session's write with this number, if there is one."""
        return self._io.machine.sessions.stored_result(session, sequence)


@lru_cache(maxsize=1)
def _lists(encoded_membership: bytes, node: NodeId) -> bool:
    if not encoded_membership:
        return False
    applied = membership.decode(encoded_membership)
    return node in applied.members or node in applied.removed
