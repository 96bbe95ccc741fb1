"""The interfaces through which a replica communicates with other nodes.

`server/peers.py` and `net/file_transfer.py` implement them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from raftsql.raft.messages import Envelope, NodeId
from raftsql.raft.ready import RoleChange
from raftsql.replica.install import FetchedSnapshot
from raftsql.replica.repair import RepairStatus
from raftsql.sql.commands import Restore


class PeerFiles(Protocol):
    """Transfers and comparisons of whole databases."""

    def send_snapshot(self, peer: NodeId) -> None:
        """Offer a snapshot to a peer that needs compacted entries."""

    async def fetch(self, restore: Restore, index: int) -> FetchedSnapshot | None:
        """Fetch the file for the restore at `index`, or return a later snapshot instead.

        Raise `FileMissing` if no node has either.
        """

    async def snapshot(self, node: NodeId, index: int) -> FetchedSnapshot:
        """Fetch a snapshot that includes entry `index` from a node, or raise `FileMissing`."""

    async def repair_status(self, node: NodeId, index: int) -> RepairStatus | None:
        """Return a node's status for a divergence at `index`, or None if it doesn't respond."""

    def report_later(self, node: NodeId, index: int, majority: Sequence[NodeId], /) -> None:
        """Notify a node of a divergence at `index`, and of the nodes that form the majority."""


class Transport(Protocol):
    """The connections to the other nodes. A replica uses them only after it has been started."""

    versions: dict[NodeId, str]
    """The raftsql version of each peer, as of its last handshake."""

    @property
    def files(self) -> PeerFiles: ...

    def send(self, messages: Sequence[Envelope]) -> None: ...

    def role_changed(self, change: RoleChange) -> None: ...

    def membership_changed(self) -> None:
        """Handle a new membership, or the commit of the current one."""

    async def hand_over(self) -> None:
        """Transfer leadership to another voter, if one can take over."""
