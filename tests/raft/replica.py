"""A test node: the Raft core with a disk, a state machine, and a loop that processes each Ready."""

from collections.abc import Callable

from raftsql.raft.config import RaftConfig
from raftsql.raft.messages import Entry, Envelope, NodeId, Position, SnapshotMeta
from raftsql.raft.node import Node
from raftsql.raft.ready import RaftStatus, Ready
from tests.raft.disk import Disk
from tests.raft.state_machine import Machine

NO_WORK = Ready([], reads=[], reads_rejected=[], snapshots_needed=[])


class Replica:
    """Drives one Raft node. Disk writes, applies and snapshot installs can each be paused."""

    def __init__(
        self,
        config: RaftConfig,
        disk: Disk,
        machine: Machine,
        *,
        now: int,
        random_below: Callable[[int], int],
        send: Callable[[list[Envelope]], None],
        snapshots: dict[Position, Machine],
        log_event: Callable[[str], None],
    ) -> None:
        self.config = config
        self.disk = disk
        self.machine = machine
        self.now = now
        self.random_below = random_below
        self.snapshots = snapshots
        """The contents of all snapshots in the cluster, by position."""
        self._send = send
        self._log_event = log_event
        self.disk_paused = self.apply_paused = self.install_paused = False
        self.stopped = ""
        """The message of the failed assertion that stopped the node, if any."""
        self.node: Node | None = None
        self.start()

    @property
    def id(self) -> NodeId:
        return self.config.node

    @property
    def running(self) -> Node:
        """The Raft node, which must be running."""
        assert self.node is not None, f"node {self.id} is not running"
        return self.node

    @property
    def status(self) -> RaftStatus:
        return self.running.status()

    def start(self) -> None:
        """Start or restart the node from its durable state."""
        self.stopped = ""
        self.to_apply: list[list[Entry]] = []
        self.to_install: SnapshotMeta | None = None
        self.snapshots_needed: list[NodeId] = []
        self.granted: dict[int, int] = {}
        self.rejected: list[int] = []
        log = self.disk.log(self.machine.position)
        self.node = Node(
            self.config, state=self.disk.state, log=log,
            membership=self.machine.membership, now=self.now, random_below=self.random_below,
        )  # fmt: skip
        self.node.ready()  # Don't log the initial role.

    def crash(self) -> None:
        """Stop the node, and discard its pending writes."""
        self.node = None
        self.disk.crash()

    def do(self, action: Callable[[Node], object]) -> None:
        """Pass an input to the node, and process all resulting work.

        A failed assertion stops the node, as it would in production.
        """
        if self.node is None:
            return
        try:
            action(self.node)
            self._pump(self.node)
        except AssertionError as error:
            self.stopped = str(error)
            self._log_event(f"n{self.id} stops: {error}")
            self.crash()

    def _pump(self, node: Node) -> None:
        while node.has_ready:
            self._process(node, node.ready())
        node.has_ready = True
        left = node.ready()
        assert left == NO_WORK, f"node {node.id} has work, but has_ready was not set: {left}"

    def _process(self, node: Node, ready: Ready) -> None:
        if ready.role_change:
            self._log_role_change(ready)
        self._send(ready.messages)
        if ready.save:
            self.disk.write(ready.save)
            if not self.disk_paused:
                self.sync_all(node)
        if ready.install:
            self.to_install = ready.install
            self._log_event(f"n{self.id} starts installing snapshot {show(ready.install.last)}")
            if not self.install_paused:
                self.install(node)
        if ready.committed:
            self.to_apply.append(list(ready.committed))
            if not self.apply_paused:
                self.apply_all(node)
        for granted in ready.reads:
            self._grant(granted.request, granted.read_index)
        for request in ready.reads_rejected:
            self.rejected.append(request)
            self._log_event(f"n{self.id} read {request} rejected")
        for peer in ready.snapshots_needed:
            self.snapshots_needed.append(peer)
            self._log_event(f"n{self.id} must send a snapshot to {peer}")

    def read(self, node: Node, request: int, *, lease: bool) -> None:
        """Request a read index. With a valid lease, the read index is available immediately."""
        index = node.read(request, self.now, lease=lease)
        if index is not None:
            self._grant(request, index)

    def _grant(self, request: int, index: int) -> None:
        self.granted[request] = index
        self._log_event(f"n{self.id} read {request} granted at index {index}")

    def _log_role_change(self, ready: Ready) -> None:
        assert ready.role_change is not None
        role, term, leader, _ = ready.role_change
        of = f" of {leader}" if leader not in (0, self.id) else ""
        self._log_event(f"n{self.id} {role}@{term}{of}")

    def sync(self, node: Node) -> None:
        """Complete the oldest pending write."""
        duration_ms = node.saves.age_ms(self.now)
        self._send(node.saved(self.disk.sync(), duration_ms))

    def sync_all(self, node: Node) -> None:
        """Complete all pending writes."""
        while self.disk.writing:
            self.sync(node)

    def apply_all(self, node: Node) -> None:
        """Apply all committed entries."""
        while self.to_apply:
            entries = self.to_apply.pop(0)
            self.machine.apply(entries)
            node.applied(entries[-1].index, node.now)
        node.limit_memory()

    def install(self, node: Node) -> None:
        """Replace the state machine with the received snapshot."""
        snapshot, self.to_install = self.to_install, None
        assert snapshot is not None, f"node {self.id} has no snapshot to install"
        self.to_apply.clear()
        self.machine = self.snapshots[snapshot.last].copy()
        node.installed(snapshot)


def show(position: Position) -> str:
    """Format a position as index@term."""
    return f"{position.index}@{position.term}"
