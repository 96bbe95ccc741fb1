"""One whole replica in the simulated world: core, journal, SQLite and clients' requests are real.

It is the replica's World, as the replica loop is in production, with every delay drawn by chance.
The journal lies on a disk in memory that loses what was not synced; the SQLite files lie in a real
folder and survive as they do when a process is killed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import count, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from raftsql.engine.apply import StateMachine
from raftsql.engine.checksum import checksum_file
from raftsql.engine.chunks import is_chunk
from raftsql.engine.connection import ConnectionKind, open_connection
from raftsql.engine.errors import Diverged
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
    Wait,
)
from raftsql.replica.repair import Fault as RepairFault
from raftsql.replica.replica import Replica
from raftsql.replica.requests import Read
from raftsql.replica.stores import bootstrap_cluster, open_node, settle
from raftsql.sql.commands import Failed, encode
from raftsql.storage.journal import Journal
from tests.copies import take_snapshot
from tests.readers import Readers, Rejected
from tests.simulator.faulty_files import Fault, MemoryFiles, PowerLoss
from tests.simulator.timeline import MS, Clock

if TYPE_CHECKING:
    from tests.simulator.replicas.world import ReplicaWorld

SWEEP_US = 100 * MS
SEGMENT_BYTES = 64 << 10
CHUNK_POWER_FAILS = 0.02
"""Probability of a power failure in a save with chunks. Other faults rarely hit a series."""


class Process:
    """A node of the cluster; `replica` is None while it is down."""

    def __init__(self, world: ReplicaWorld, node: NodeId, folder: Path, clock: Clock) -> None:
        self.id = node
        self.world = world
        self.chance = world.chance
        self.clock = clock
        self.folder = folder
        self.database = folder / "database.db"
        self.files = MemoryFiles()
        self.files.make_directory(Path("/journal"))
        self.replica: Replica | None = None
        self.node: Node | None = None
        self.incarnation = 0
        self.paused = False
        self._job_ms: Iterator[int] = repeat(0)
        self._mail: list[Callable[[], None]] = []
        self.waiting: dict[Any, None] = {}
        """Requests of clients that hear of it when this process ends."""
        self.founding: Membership | None = None
        self.seen_snapshots = 0
        self._received: dict[SnapshotMeta, Path] = {}
        self._noted: Position | None = None
        """What a snapshot brings the database to, durable until the journal has heard of it."""

    # Its life.

    @property
    def leads(self) -> bool:
        """Whether it believes itself to be the leader."""
        return self.replica is not None and self.replica.leads

    def start(self) -> None:
        """Start, or start again, from what is on disk."""
        self.incarnation += 1
        self._jobs: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()
        self._working = False
        self._timer = 0
        finish_install(self.database, Disk())
        self.machine = StateMachine.open(self.database)
        self.readers = Readers(self.database)
        self.journal = Journal.open(Path("/journal"), self.files, segment_bytes=SEGMENT_BYTES)
        settle(self.journal, self.machine, installed=self._noted)
        self._noted = None
        stores: Any = SimpleNamespace(journal=self.journal, machine=self.machine)
        if self.founding is not None and self.journal.last.index == 0:
            bootstrap_cluster(stores, self.founding)
        config = self.world.config(self.id)
        self.node = open_node(
            config, stores, now=self.clock.now(), random_below=self.chance.randrange
        )
        self.replica = Replica(self.node, self)
        self.repair = Repair(self.replica)
        self.replica.scheduler.commit_batch_size = 2  # There are few clients.
        self.world.note("start", self.id, self.machine.applied.index)
        self._later(SWEEP_US, self._sweep)
        self.pump()

    def crash(self) -> None:
        """Stop at once: the disk keeps what was synced, and any part of the rest."""
        assert self.replica is not None
        self.world.note("crash", self.id)
        self.incarnation += 1
        self.replica = self.node = None
        self.paused = False
        self._mail.clear()
        self.machine.close()
        self.readers.close()
        self.files.crash(self.chance)
        self.files.forget_faults()
        for path in self._received.values():
            path.unlink(missing_ok=True)
        self._received.clear()
        waiting, self.waiting = self.waiting, {}
        for request in waiting:
            request.lost()

    def pause(self) -> None:
        """Stand still; what arrives meanwhile waits."""
        self.paused = True

    def resume(self) -> None:
        """Go on with what waits."""
        self.paused = False
        mail, self._mail = self._mail, []
        try:
            for call in mail:
                if self.replica is not None:
                    call()
        except PowerLoss:
            self.world.crashed(self)
        if self.replica is not None:
            self.pump()

    def post(self, incarnation: int, call: Callable[[], None]) -> None:
        """Something happens to this process, unless it has ended meanwhile."""
        if incarnation != self.incarnation or self.replica is None:
            return
        if self.paused:
            self._mail.append(call)
            return
        try:
            call()
            self.pump()
        except PowerLoss:
            self.world.crashed(self)

    def _later(self, delay_us: int, call: Callable[[], None]) -> None:
        self.world.timeline.after(delay_us, self.post, self.incarnation, call)

    def pump(self) -> None:
        """A lap, as the replica loop does one."""
        if self.replica is None or self.node is None:
            return
        try:
            self.node.tick(self.clock.now())
            self.replica.advance()
        except PowerLoss:
            self.world.crashed(self)
            return
        if not (self.replica.leads or self._jobs or self.replica.suspended):
            assert not self.machine.in_transaction, f"rollback: follower {self.id} has open writes"
        self._timer += 1
        wait_us = self.clock.wait_us(self.node.tick_at)
        self.world.timeline.after(wait_us, self._wake, self.incarnation, self._timer)

    def _wake(self, incarnation: int, timer: int) -> None:
        if timer == self._timer:
            self.post(incarnation, lambda: None)

    def _sweep(self) -> None:
        assert self.replica is not None
        self._later(SWEEP_US, self._sweep)
        self.replica.expire()
        if not self.replica.leads and self.chance.random() < 0.2:
            self.replica.reads.refresh_commit_index()
        if self.chance.random() < self.world.compacts:
            self._compact()

    def _compact(self) -> None:
        assert self.node is not None
        log = self.node.log
        upto = min(self.machine.applied.index, log.applied, log.stored) - self.chance.randrange(4)
        if upto > log.base.index and self.node.installing is None:
            position = log.position(upto)
            self.node.compact(upto)
            self.journal.compact(position)

    def receive(self, envelope: Envelope, attached: Path | None = None) -> None:
        """A message arrives, a snapshot with its file."""
        assert self.node is not None
        message = envelope.message
        if isinstance(message, InstallSnapshot) and attached is not None:
            self._received[message.snapshot] = attached
        self.node.step(envelope, self.clock.now())

    # The replica's World.

    def send(self, messages: Sequence[Envelope]) -> None:
        """Into the network."""
        for envelope in messages:
            self.world.network.send(envelope)

    def save(self, save: Save) -> bool:
        """The disk takes its time, and the power may fail in the middle."""
        self._later(self.world.disk_us(), lambda: self._save(save))
        return False

    def _save(self, save: Save) -> None:
        has_chunks = self.world.busy and any(map(is_chunk, save.entries))
        if self.chance.random() < (CHUNK_POWER_FAILS if has_chunks else self.world.power_fails):
            self.files.fail_at(self.chance.randrange(1, 5), Fault.POWER)
        if save.reset is not None:
            self.journal.reset(save.reset, save.state)
            if self._noted == save.reset:
                self._noted = None
        if save.state is not None or save.entries:
            self.journal.save(save.state, save.entries)
        self.files.forget_faults()
        assert self.replica is not None
        self.replica.saved(save)

    def apply(self, entries: Sequence[Entry]) -> list[bytes | None] | None:
        """In order with everything else that is done with the database."""

        def done(answers: list[bytes | None]) -> None:
            assert self.replica is not None
            self.replica.applied(entries, answers)

        return self.on_database(partial(self._apply, entries), done, short=True)

    def _apply(self, entries: Sequence[Entry]) -> list[bytes | None]:
        results = self.machine.apply(entries)
        for entry, result in zip(entries, results, strict=True):
            self.world.applied(self, entry, result)
        return results

    def on_database(
        self, job: Callable[[], Any], done: Callable[[Any], None] = lambda _: None, *, short: bool
    ) -> Any:
        """At once or later, but always in order. An error is always reported later."""
        if self.is_repairing:
            return None
        if short and not self._jobs and not self._working and self.chance.random() < 0.5:
            try:
                return self._run_job(job)
            except Diverged as error:
                job = partial(_raise, error)
        self._jobs.append((job, done))
        self._start_work()
        return None

    def _run_job(self, job: Callable[[], Any]) -> Any:
        """Run a job with a clock that advances at each reading, so that statements can time out."""
        self._job_ms = count()
        try:
            return job()
        finally:
            self._job_ms = repeat(0)

    def _start_work(self) -> None:
        if self._jobs and not self._working:
            self._working = True
            self._later(self.world.apply_us(), self._work)

    def _work(self) -> None:
        if not self._jobs:
            return  # What was under way belonged to a database that is repaired.
        job, then = self._jobs.popleft()
        self._working = False
        try:
            result = self._run_job(job)
        except Diverged as error:
            assert self.world.odd, f"replay: node {self.id} diverged without corruption"
            fault = self.repair.fault_of_error(error)
            assert fault is not None
            self._begin_repair(fault)
            return
        then(result)
        self._start_work()

    def install(self, snapshot: SnapshotMeta) -> None:
        """Put the database on the received file, when what is under way there has ended."""
        if self.is_repairing:
            self._installed(self._install(snapshot))
        else:
            self.on_database(lambda: self._install(snapshot), self._installed, short=False)

    def _install(self, meta: SnapshotMeta) -> SnapshotMeta | None:
        received = self._received.pop(meta, None)
        if received is None or self.repair.awaits_majority or self.chance.random() < 0.1:
            return None
        self.machine.close()
        self.readers.close()
        incoming = self.database.with_name("database.db-incoming")
        received.rename(incoming)
        self._replace_database(incoming, meta)
        if self.id != self.world.odd and lost_rows(self.database):
            self.world.corruption_shipped = True
        return meta

    def _replace_database(self, incoming: Path, meta: SnapshotMeta) -> None:
        self._noted = meta.last
        install(incoming, self.database, Disk(), keep_old=self.is_repairing)
        self._open()

    def _installed(self, meta: SnapshotMeta | None) -> None:
        assert self.replica is not None
        if meta is None:
            self.replica.node.install_failed()
        else:
            self.seen_snapshots += 1
            self.world.note("installed", self.id, meta.last.index)
            self.replica.installed(meta)
            if self.is_repairing:
                self._finish_repair(was_replaced=True)

    # Repairs. `Repair` decides, and these methods take the place of `RepairRunner`.

    def spoil(self) -> None:
        """Lose a row, as a disk or SQLite never should."""
        if self.is_repairing or self.machine.in_transaction or self._jobs or self._working:
            return
        with closing(open_connection(self.database, ConnectionKind.SERVICE)) as connection:
            if not connection.table_exists("main", "ballast"):
                return
            connection.execute("DELETE FROM ballast WHERE k = (SELECT min(k) FROM ballast)")
        self.world.note("spoiled", self.id, self.machine.applied.index)

    @property
    def is_repairing(self) -> bool:
        return self.repair.fault is not None

    @property
    def is_outvoted(self) -> bool:
        """Whether a majority has reported that this node's data is wrong."""
        return isinstance(self.repair.fault, Outvoted)

    def handle_report(self, index: int, majority: Sequence[NodeId]) -> None:
        fault = self.repair.fault_of_report(index, majority)
        if fault is not None:
            self._begin_repair(fault)

    def keep_data(self) -> None:
        """Continue with this node's data, as after `raftsql recover`."""
        fault = self.repair.fault
        assert isinstance(fault, Divergence)
        self._open()
        self.machine.record_outvoted(OutvotedLeader(fault.term, total_of(self.database)))
        self._finish_repair(was_replaced=False)

    def discard_data(self, source: NodeId) -> None:
        """Copy another node's data, as after joining with an empty data directory."""
        self._begin_repair(Outvoted("the operator keeps another node", [source]))

    def _begin_repair(self, fault: RepairFault) -> None:
        assert self.node is not None
        self.world.note("differs", self.id, self.machine.applied.index, type(fault).__name__)
        self.world.repairs += 1
        self._jobs.clear()
        self._working = False
        self.machine.close()
        self.readers.close()
        self.repair.begin(fault, self.clock.now())
        if self.node.installing is not None:
            self.node.install_failed()
        self._later(self.world.apply_us(), partial(self._repair_step, fault))

    def _repair_step(self, fault: RepairFault) -> None:
        if self.repair.fault is not fault:
            return  # A snapshot from the leader has ended the repair.
        assert self.node is not None
        peers = {peer.id: peer for peer in self.world.reached(self)}
        if self.leads and peers:
            with suppress(ProposalDropped):
                self.node.transfer_leadership(self.chance.choice(list(peers)))
        index, polled = self.repair.poll()
        statuses = [peers[node].repair.status(index) for node in polled if node in peers]
        action = self.repair.next_action(statuses, self.clock.now())
        for node, position, majority in self.repair.take_reports():
            peer = peers[node]
            peer.post(peer.incarnation, partial(peer.handle_report, position, majority))
        delay_us = self.world.apply_us()
        match action:
            case Wait():
                delay_us = action.ms * MS
            case ComputeChecksum():
                self.repair.checksum_computed(total_of(self.database))
            case Fetch():
                if not any(self._fetch(peers[n], action.index) for n in action.nodes if n in peers):
                    delay_us = self.repair.wait_for("a snapshot").ms * MS
            case Reopen():
                self._open()
                if action.outvoted is not None:
                    self.machine.record_outvoted(action.outvoted)
                    self.world.outvoted_leaders += 1
                self._finish_repair(was_replaced=False)
        self._later(delay_us, partial(self._repair_step, fault))

    def _fetch(self, source: Process, index: int) -> bool:
        """Install a copy of a peer's database, if it includes the entry and is all committed."""
        assert self.node is not None
        if (
            source.is_outvoted
            or not index <= source.machine.applied.index <= self.node.log.committed
        ):
            return False
        copy = self.folder / "repair.db"
        meta = source.copy(copy)
        assert self.world.corruption_shipped or not lost_rows(copy), (
            f"repair: node {self.id} takes the data of a corrupt minority from {source.id}"
        )
        self._replace_database(copy, meta)
        self._finish_repair(was_replaced=True)
        return True

    def _open(self) -> None:
        self.machine = StateMachine.open(self.database)
        self.readers = Readers(self.database)

    def _finish_repair(self, *, was_replaced: bool) -> None:
        self.world.note("repaired", self.id, self.machine.applied.index)
        self.repair.finish(self.clock.now(), was_replaced=was_replaced)

    def send_snapshot(self, peer: NodeId) -> None:
        """A copy of what is applied, on its way to a peer."""
        self.world.ship(self, peer)

    def copy(self, target: Path) -> SnapshotMeta:
        """A snapshot of this moment."""
        return take_snapshot(self.database, target, Disk())

    def query(self, reads: list[Read]) -> None:
        """Now or a bit later."""
        if self.chance.random() < 0.5:
            self._run(reads)
        else:
            self._later(self.world.apply_us(), lambda: self._run(reads))

    def read_early(self, read: Read) -> None:
        """Now or never."""
        assert self.node is not None
        if self.chance.random() < 0.5:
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
        """The machine's clock, which goes on while the process stands still."""
        return self.clock.now() + next(self._job_ms)

    def clock_ms(self) -> int:
        """Each node's wall clock goes its own way."""
        return 1_700_000_000_000 + self.clock.now() + self.chance.randrange(-50, 50)

    def watch_disk(self) -> DiskCheck:
        return lambda may_use_reserve: None

    def seed(self) -> int:
        """64 bits of the one chance there is."""
        return self.chance.getrandbits(64)

    def fail(self, error: BaseException) -> None:
        raise error

    def role_changed(self, change: RoleChange) -> None:
        """Worth a note."""
        self.world.note("role", self.id, change.role, change.term, change.leader)


def _raise(error: Exception) -> None:
    raise error


def lost_rows(database: Path) -> bool:
    """Return whether a database lacks rows that `Process.spoil` has deleted."""
    with closing(open_connection(database, ConnectionKind.READER)) as connection:
        if not connection.table_exists("main", "ballast"):
            return False
        return bool(connection.execute("SELECT min(k) > 1 FROM ballast").get)


def total_of(database: Path) -> bytes:
    """One digest over all that a database holds."""
    return checksum_file(database, cluster=True).total
