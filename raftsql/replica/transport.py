"""The interfaces through which a replica communicates with other nodes.

`cluster/peers.py` and `cluster/file_transfer.py` implement them.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from raftsql.raft.messages import Envelope, Message, NodeId
from raftsql.raft.ready import RoleChange
from raftsql.replica.files.install import FetchedSnapshot
from raftsql.replica.repair_status import RepairStatus
from raftsql.replica.vacuum import VacuumStatus
from raftsql.sql.commands import Restore

Receive = Callable[[NodeId, Sequence[Message]], bool]
"""Handles a peer's Raft messages. Returns False if the peer was removed from the cluster."""


class PeerFiles(Protocol):
    """The operations that transfer database files between nodes and compare the nodes' data."""

    def send_snapshot(self, peer: NodeId) -> None:
        """Offer a snapshot to a peer that needs compacted entries."""

    async def fetch(self, restore: Restore, index: int) -> FetchedSnapshot | None:
        """Download the file for the RESTORE entry at `index`, and return None.

        If another node offers a later snapshot instead, return that snapshot. Raise `FileMissing`
        if no node has the file or a snapshot.
        """

    async def snapshot(self, node: NodeId, index: int) -> FetchedSnapshot:
        """Fetch a snapshot that includes entry `index` from a node, or raise `FileMissing`."""

    async def repair_status(self, node: NodeId) -> RepairStatus | None:
        """Return the state of a node's database, or None if the node is unreachable."""

    async def vacuum(
        self, node: NodeId, index: int, term: int, *, start: bool
    ) -> VacuumStatus | None:
        """Return how far a node is with a VACUUM, or None if the node is unreachable."""


class SoftwareRelease(NamedTuple):
    """The software that a node runs."""

    version: str
    fingerprint: str
    max_cluster_version: int


class Transport(Protocol):
    """The connections to the other nodes. The replica does not use them before it is started."""

    releases: dict[NodeId, SoftwareRelease]
    """The release of each node, including this one. A peer's entry is from its last handshake."""

    @property
    def files(self) -> PeerFiles: ...

    def send(self, messages: Sequence[Envelope]) -> None: ...

    def role_changed(self, change: RoleChange) -> None: ...

    def membership_changed(self) -> None:
        """Handle a membership that was just appended to the log or just committed."""
