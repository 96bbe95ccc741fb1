"""A simulated replica with the real Raft core, journal, SQLite database and request handling.

`Process` provides the replica's I/O, as the replica loop does in production, but with random
delays. The journal is on an in-memory file system that loses unsynced data in a crash. The SQLite
files are in a real directory, and survive a crash as they would survive a killed process.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import count, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from raftsql.engine.apply import StateMachine
from raftsql.engine.checksum import Checksum, checksum_file
from raftsql.engine.chunks import is_chunk
from raftsql.engine.connection import ConnectionKind, open_connection
from raftsql.engine.errors import BuildMismatch, Diverged
from raftsql.engine.interrupt import DiskCheck
from raftsql.engine.restore import finish_install, install
from raftsql.engine.snapshot import Disk
from raftsql.engine.system_tables import OutvotedLeader
from raftsql.raft.membership import Membership
from raftsql.raft.messages import Entry, Envelope, InstallSnapshot, NodeId, Position, SnapshotMeta
from raftsql.raft.node import Node
from raftsql.raft.ready import ProposalDropped, RoleChange, Save
from raftsql.replica.repair import (
    ComputeChecksum,
    Divergence,
    Fetch,
    Outvoted,
    Reopen,
    Repair,
    Report,
    Wait,
)
from raftsql.replica.repair import Fault as RepairFault
from raftsql.replica.replica import Replica
from raftsql.replica.requests import Read
from raftsql.replica.stores import bootstrap_cluster, open_node, settle
from raftsql.sql.commands import Failed, encode
from raftsql.storage.journal import Journal
from tests.simulator.faulty_files import Fault, MemoryFiles, PowerLoss
from tests.simulator.replicas.builds import BUILDS, BuildStateMachine
from tests.simulator.timeline import MS, Clock
from tests.support.readers import Readers, Rejected
from tests.support.snapshots import take_snapshot

if TYPE_CHECKING:
    from tests.simulator.replicas.simulation import ReplicaSimulation

SWEEP_US = 100 * MS
SEGMENT_BYTES = 64 << 10
CHUNK_POWER_LOSS_PROBABILITY = 0.02
"""Probability of a power loss while a node saves chunks of a large write.

The nemesis alone would rarely inject a fault between two chunks.
"""


class Process:
    """A node of the cluster. The attribute `replica` is None while the process is down."""

    def __init__(self, sim: ReplicaSimulation, node: NodeId, directory: Path, clock: Clock) -> None:
        self.id = node
        self.sim = sim
        self.rng = sim.rng
        self.clock = clock
        self.directory = directory
        self.database = directory / "database.db"
        self.files = MemoryFiles()
        self.files.make_directory(Path("/journal"))
        self.replica: Replica | None = None
        self.node: Node | None = None
        self.build = BUILDS[0] if sim.mixes_builds else None
        """The simulated build for the next start, or None for the real build."""
        self.incarnation = 0
        self.paused = False
        self._job_ms: Iterator[int] = repeat(0)
        self._inbox: list[Callable[[], None]] = []
        self.waiting: dict[Any, None] = {}
        """Client requests in flight, which get an unknown outcome if this process crashes."""
        self.initial_membership: Membership | None = None
        self.snapshots_installed = 0
        self._received: dict[SnapshotMeta, Path] = {}
        self._installed_position: Position | None = None
        """Position of the last installed snapshot.

        The value survives crashes, and is cleared when the journal is reset.
        """
        self._intact_sources: Collection[NodeId] = ()
        """The nodes that had lost no rows in the comparison that this node's repair relies on."""
        self._outvoted_in: dict[int, int] = {}
        """Records this node's repair votes against leaders.

        Maps the leader's term to the value of `incarnation` at the time of the vote.
        """

    # Lifecycle.

    @property
    def leads(self) -> bool:
        """Whether the node considers itself the leader."""
        return self.replica is not None and self.replica.leads

    def start(self) -> None:
        """Start or restart the node from its files."""
        self.incarnation += 1
        self._jobs: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()
        self._working = False
        self._timer = 0
        self._intact_sources = ()
        finish_install(self.database, Disk())
        self._open()
        self.journal = Journal.open(Path("/journal"), self.files, segment_bytes=SEGMENT_BYTES)
        settle(self.journal, self.machine, installed=self._installed_position)
        self._installed_position = None
        stores: Any = SimpleNamespace(journal=self.journal, machine=self.machine)
        if self.initial_membership is not None and self.journal.last.index == 0:
            bootstrap_cluster(stores, self.initial_membership)
        config = self.sim.config(self.id)
        self.node = open_node(config, stores, now=self.clock.now(), random_below=self.rng.randrange)
        self.replica = Replica(self.node, self)
        self.repair = Repair(self.replica)
        self.replica.scheduler.commit_batch_size = 2  # There are few clients.
        self.sim.record("start", self.id, self.machine.applied.index)
        self._later(SWEEP_US, self._sweep)
        self.pump()

    def crash(self) -> None:
        """Stop immediately.

        The journal keeps its synced data and a random part of its unsynced data.
        """
        assert self.replica is not None
        self.sim.record("crash", self.id)
        self.incarnation += 1
        self.replica = self.node = None
        self.paused = False
        self._inbox.clear()
        self.machine.close()
        self.readers.close()
        self.files.crash(self.rng)
        self.files.forget_faults()
        for path in self._received.values():
            path.unlink(missing_ok=True)
        self._received.clear()
        waiting, self.waiting = self.waiting, {}
        for request in waiting:
            request.lost()

    def pause(self) -> None:
        """Pause the process, and queue its inputs."""
        self.paused = True

    def resume(self) -> None:
        """Resume the process, and handle its queued inputs."""
        self.paused = False
        inbox, self._inbox = self._inbox, []
        try:
            for call in inbox:
                if self.replica is not None:
                    call()
        except PowerLoss:
            self.sim.crashed(self)
        if self.replica is not None:
            self.pump()

    def post(self, incarnation: int, call: Callable[[], None]) -> None:
        """Deliver an input to the process, unless the process has crashed since the input was sent.

        `incarnation` identifies the run of the process that the input is meant for.
        """
        if incarnation != self.incarnation or self.replica is None:
            return
        if self.paused:
            self._inbox.append(call)
            return
        try:
            call()
            self.pump()
        except PowerLoss:
            self.sim.crashed(self)

    def _later(self, delay_us: int, call: Callable[[], None]) -> None:
        self.sim.timeline.after(delay_us, self.post, self.incarnation, call)

    def pump(self) -> None:
        """Run one iteration of the replica loop."""
        if self.replica is None or self.node is None:
            return
        try:
            self.node.tick(self.clock.now())
            self.replica.advance()
        except PowerLoss:
            self.sim.crashed(self)
            return
        if not (self.replica.leads or self._jobs or self.replica.suspended):
            assert not self.machine.in_transaction, f"rollback: follower {self.id} has open writes"
        self._timer += 1
        wait_us = self.clock.wait_us(self.node.tick_at)
        self.sim.timeline.after(wait_us, self._wake, self.incarnation, self._timer)

    def _wake(self, incarnation: int, timer: int) -> None:
        if timer == self._timer:
            self.post(incarnation, lambda: None)

    def _sweep(self) -> None:
        assert self.replica is not None
        self._later(SWEEP_US, self._sweep)
        self.replica.expire()
        if not self.replica.leads and self.rng.random() < 0.2:
            self.replica.reads.refresh_commit_index()
        if self.rng.random() < self.sim.compaction_probability:
            self._compact()

    def _compact(self) -> None:
        assert self.node is not None
        log = self.node.log
        compact_index = min(
            self.machine.applied.index, log.applied, log.stored
        ) - self.rng.randrange(4)
        if compact_index > log.base.index and self.node.installing is None:
            position = log.position(compact_index)
            self.node.compact(compact_index)
            self.journal.compact(position)

    def receive(self, envelope: Envelope, attached: Path | None = None) -> None:
        """Handle a message. For InstallSnapshot, `attached` is the snapshot file."""
        assert self.node is not None
        message = envelope.message
        if isinstance(message, InstallSnapshot) and attached is not None:
            self._received[message.snapshot] = attached
        self.node.step(envelope, self.clock.now())

    # The I/O interface that the replica calls.

    def send(self, messages: Sequence[Envelope]) -> None:
        for envelope in messages:
            self.sim.network.send(envelope)

    def save(self, save: Save) -> bool:
        """Schedule a save, which may be interrupted by a power loss."""
        self._later(self.sim.disk_us(), lambda: self._save(save))
        return False

    def _save(self, save: Save) -> None:
        has_chunks = self.sim.workload_running and any(map(is_chunk, save.entries))
        if self.rng.random() < (
            CHUNK_POWER_LOSS_PROBABILITY if has_chunks else self.sim.power_loss_probability
        ):
            self.files.fail_at(self.rng.randrange(1, 5), Fault.POWER)
        if save.reset is not None:
            self.journal.reset(save.reset, save.state)
            if self._installed_position == save.reset:
                self._installed_position = None
        if save.state is not None or save.entries:
            self.journal.save(save.state, save.entries)
        self.files.forget_faults()
        assert self.replica is not None
        self.replica.saved(save)

    def apply(self, entries: Sequence[Entry]) -> list[bytes | None] | None:
        """Apply entries in order with the other database jobs."""

        def done(results: list[bytes | None]) -> None:
            assert self.replica is not None
            self.replica.applied(entries, results)

        return self.on_database(partial(self._apply, entries), done, short=True)

    def _apply(self, entries: Sequence[Entry]) -> list[bytes | None]:
        results = self.machine.apply(entries, verify=self._compute_checksum)
        for entry, result in zip(entries, results, strict=True):
            self.sim.applied(self, entry, result)
        return results

    def _compute_checksum(self, entry: Entry) -> None:
        self.checksums[entry.index] = checksum_file(self.database, cluster=True)
        if not lost_rows(self.database):
            self.sim.intact_at[entry.index].add(self.id)

    def on_database(
        self, job: Callable[[], Any], done: Callable[[Any], None] = lambda _: None, *, short: bool
    ) -> Any:
        """Run a database job, either inline or after the queued jobs.

        An error is always reported asynchronously, even for an inline job.
        """
        if self.is_repairing:
            return None
        if short and not self._jobs and not self._working and self.rng.random() < 0.5:
            try:
                return self._run_job(job)
            except Diverged as error:
                job = partial(_raise, error)
        self._jobs.append((job, done))
        self._start_work()
        return None

    def _run_job(self, job: Callable[[], Any]) -> Any:
        """Run a job with a clock that advances each time it is read, which lets statements time
        out.
        """
        self._job_ms = count()
        try:
            return job()
        finally:
            self._job_ms = repeat(0)

    def _start_work(self) -> None:
        if self._jobs and not self._working:
            self._working = True
            self._later(self.sim.apply_us(), self._work)

    def _work(self) -> None:
        if not self._jobs:
            return  # A repair discarded the queued jobs.
        job, done = self._jobs.popleft()
        self._working = False
        try:
            result = self._run_job(job)
        except Diverged as error:
            is_expected = self.sim.corrupt_node or isinstance(error, BuildMismatch)
            assert is_expected, f"replay: node {self.id} diverged without corruption"
            fault = self.repair.fault_of_error(error)
            assert fault is not None
            self._begin_repair(fault)
            return
        done(result)
        self._start_work()

    def install(self, snapshot: SnapshotMeta) -> None:
        """Replace the database with a received snapshot, after the queued jobs have finished."""
        if self.is_repairing:
            self._installed(self._install(snapshot))
        else:
            self.on_database(lambda: self._install(snapshot), self._installed, short=False)

    def _install(self, meta: SnapshotMeta) -> SnapshotMeta | None:
        received = self._received.pop(meta, None)
        if received is None or self.repair.awaits_majority or self.rng.random() < 0.1:
            return None
        self.machine.close()
        self.readers.close()
        incoming = self.database.with_name("database.db-incoming")
        received.rename(incoming)
        self._replace_database(incoming, meta)
        if self.id != self.sim.corrupt_node and lost_rows(self.database):
            self.sim.corruption_spread = True
        return meta

    def _replace_database(self, incoming: Path, meta: SnapshotMeta) -> None:
        self._installed_position = meta.last
        install(incoming, self.database, Disk(), keep_old=self.is_repairing)
        self._open()

    def _installed(self, meta: SnapshotMeta | None) -> None:
        assert self.replica is not None
        if meta is None:
            self.replica.node.install_failed()
        else:
            self.snapshots_installed += 1
            self.sim.record("installed", self.id, meta.last.index)
            self.replica.installed(meta)
            if self.is_repairing:
                self._finish_repair(was_replaced=True)

    # Repairs. `Repair` decides, and these methods take the place of `RepairRunner`.

    def corrupt(self) -> None:
        """Corrupt the database by deleting a row without going through Raft."""
        if self.is_repairing or self.machine.in_transaction or self._jobs or self._working:
            return
        with closing(open_connection(self.database, ConnectionKind.SERVICE)) as connection:
            if not connection.table_exists("main", "ballast"):
                return
            connection.execute("DELETE FROM ballast WHERE k = (SELECT min(k) FROM ballast)")
        self.sim.record("corrupted", self.id, self.machine.applied.index)

    @property
    def is_repairing(self) -> bool:
        return self.repair.fault is not None

    @property
    def is_outvoted(self) -> bool:
        """Whether a majority has reported that this node's data is wrong."""
        return isinstance(self.repair.fault, Outvoted)

    def restarted_after_outvoting(self, term: int) -> bool:
        """Return whether this node voted against the leader of `term` in a repair, and has
        restarted since that vote.
        """
        return self._outvoted_in.get(term, self.incarnation) < self.incarnation

    def handle_report(self, report: Report) -> None:
        fault = self.repair.handle_report(report)
        if fault is not None:
            self._begin_repair(fault)
        if self.is_repairing and report.position in self.sim.intact_at:
            self._intact_sources = {
                *self._intact_sources,
                *self.sim.intact_at[report.position].intersection(report.majority),
            }

    def keep_data(self) -> None:
        """Declare this node's data correct and keep running with it, as `raftsql recover` does."""
        fault = self.repair.fault
        assert isinstance(fault, Divergence)
        self._open()
        self.machine.record_outvoted(OutvotedLeader(fault.term, database_checksum(self.database)))
        self._finish_repair(was_replaced=False)

    def discard_data(self, source: NodeId) -> None:
        """Replace this node's data with a copy from `source`, as if the node had rejoined with an
        empty directory.
        """
        self._begin_repair(Outvoted("the operator keeps another node", [source]))

    def _begin_repair(self, fault: RepairFault) -> None:
        assert self.node is not None
        self.sim.record("diverged", self.id, self.machine.applied.index, type(fault).__name__)
        self.sim.repairs += 1
        self._jobs.clear()
        self._working = False
        self.machine.close()
        self.readers.close()
        self.repair.begin(fault, self.clock.now())
        if self.node.installing is not None:
            self.node.install_failed()
        self._later(self.sim.apply_us(), partial(self._repair_step, fault))

    def _repair_step(self, fault: RepairFault) -> None:
        if self.repair.fault is not fault:
            return  # A snapshot from the leader has ended the repair.
        assert self.node is not None
        peers = {peer.id: peer for peer in self.sim.reachable_peers(self)}
        if self.leads and peers:
            with suppress(ProposalDropped):
                self.node.transfer_leadership(self.rng.choice(list(peers)))
        index, polled = self.repair.poll()
        statuses = [peers[node].repair.status(index) for node in polled if node in peers]
        if isinstance(fault, Divergence):
            voters = [peers[status.node] for status in statuses if status.vote]
            self.sim.votes_after_restart += sum(
                p.restarted_after_outvoting(fault.term) for p in voters
            )
        action = self.repair.next_action(statuses, self.clock.now())
        for report in self.repair.take_reports():
            for peer in (peers[node] for node in report.differing):
                peer.post(peer.incarnation, partial(peer.handle_report, report))
        delay_us = self.sim.apply_us()
        match action:
            case Wait():
                delay_us = action.ms * MS
            case ComputeChecksum():
                self.repair.checksum_computed(database_checksum(self.database))
            case Fetch():
                if not any(self._fetch(peers[n], action.index) for n in action.nodes if n in peers):
                    delay_us = self.repair.wait_for("a snapshot").ms * MS
            case Reopen():
                self._open()
                if action.outvoted is not None:
                    self.machine.record_outvoted(action.outvoted)
                    self._outvoted_in[action.outvoted.term] = self.incarnation
                    self.sim.outvoted_leaders += 1
                self._finish_repair(was_replaced=False)
        self._later(delay_us, partial(self._repair_step, fault))

    def _fetch(self, source: Process, index: int) -> bool:
        """Install a copy of a peer's database.

        Return False if the peer has diverged, hasn't applied `index`, or has applied entries that
        this node doesn't know to be committed.
        """
        assert self.node is not None
        if (
            source.is_outvoted
            or not index <= source.machine.applied.index <= self.node.log.committed
        ):
            return False
        copy = self.directory / "repair.db"
        meta = source.copy(copy)
        if lost_rows(copy) and not self.sim.corruption_spread:
            # No checksum can reveal corruption that happens between the checksum and the copy.
            assert source.id in self._intact_sources, (
                f"repair: node {self.id} copies corrupted minority data from node {source.id}"
            )
            self.sim.corruption_spread = True
        self._replace_database(copy, meta)
        self._finish_repair(was_replaced=True)
        return True

    def _open(self) -> None:
        self.machine: StateMachine = (
            StateMachine.open(self.database)
            if self.build is None
            else BuildStateMachine(self.database, self.build)
        )
        self.readers = Readers(self.database)
        self.checksums: dict[int, Checksum] = {}
        """The checksums at the VERIFY entries that were applied since the database was opened."""

    def _finish_repair(self, *, was_replaced: bool) -> None:
        self.sim.record("repaired", self.id, self.machine.applied.index)
        self._intact_sources = ()
        self.repair.finish(self.clock.now(), was_replaced=was_replaced)

    def send_snapshot(self, peer: NodeId) -> None:
        """Start sending a snapshot of the applied state to a peer."""
        self.sim.send_snapshot(self, peer)

    def copy(self, target: Path) -> SnapshotMeta:
        """Write a snapshot of the database to `target`."""
        return take_snapshot(self.database, target, Disk())

    def query(self, reads: list[Read]) -> None:
        """Run reads either immediately or after a random delay."""
        if self.rng.random() < 0.5:
            self._run(reads)
        else:
            self._later(self.sim.apply_us(), lambda: self._run(reads))

    def read_early(self, read: Read) -> None:
        """With a probability of one half, run `read` speculatively, before its read index is
        confirmed.
        """
        assert self.node is not None
        if self.rng.random() < 0.5:
            with suppress(Rejected):
                read.early = (
                    self.node.log.applied,
                    self.readers.read(read.sql, read.parameters),
                )

    def _run(self, reads: list[Read]) -> None:
        assert self.replica is not None
        for read in reads:
            try:
                page = read.early_result() or self.readers.run(read)
            except Rejected as error:
                read.reply.rejected(error.error_code, str(error))
            else:
                if isinstance(page, Failed):
                    read.reply.result(encode(page), 0)
                else:
                    age = self.replica.reads.age_ms()
                    index = self.node.applying_index if self.node else 0
                    read.reply.page(page, index, -1 if age is None else age)

    def now_ms(self) -> int:
        """Return the monotonic time, which keeps advancing while the process is paused."""
        return self.clock.now() + next(self._job_ms)

    def clock_ms(self) -> int:
        """Return the wall-clock time, with random jitter."""
        return 1_700_000_000_000 + self.clock.now() + self.rng.randrange(-50, 50)

    def watch_disk(self) -> DiskCheck:
        return lambda may_use_reserve: None

    def seed(self) -> int:
        """Return a 64-bit seed from the simulation's rng."""
        return self.rng.getrandbits(64)

    def fail(self, error: BaseException) -> None:
        raise error

    def role_changed(self, change: RoleChange) -> None:
        self.sim.record("role", self.id, change.role, change.term, change.leader)


def _raise(error: Exception) -> None:
    raise error


def lost_rows(database: Path) -> bool:
    """Return whether `Process.corrupt` has deleted rows from this database or from the database
    that it was copied from.
    """
    with closing(open_connection(database, ConnectionKind.READER)) as connection:
        if not connection.table_exists("main", "ballast"):
            return False
        return bool(connection.execute("SELECT min(k) > 1 FROM ballast").get)


def database_checksum(database: Path) -> bytes:
    """Return the checksum of a database's entire contents."""
    return checksum_file(database, cluster=True).total
