"""The replica's event loop, threads, timers and clock: `ReplicaLoop` implements `ReplicaIO`.

Every input (a client's frame, a peer's message, a finished job) marks the loop as awake, and one
callback later the replica handles all of them together.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from operator import attrgetter
from typing import Final, Protocol, TypeVar

from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import BudgetExceeded, is_out_of_memory
from raftsql.raft.config import Config
from raftsql.raft.membership import Membership
from raftsql.raft.messages import (
    Entry,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    Message,
    NodeId,
    SnapshotMeta,
)
from raftsql.raft.ready import RoleChange, Save
from raftsql.replica.cluster_clock import ClusterClock
from raftsql.replica.compaction import Checkpoints, LogBounds, LogCompaction
from raftsql.replica.crash_record import apply_one_by_one
from raftsql.replica.executor import JobTakesLonger, SerialExecutor
from raftsql.replica.install import DatabaseInstaller
from raftsql.replica.metrics import NodeMetrics
from raftsql.replica.read_executor import READ_THREADS, ReadExecutor
from raftsql.replica.repair import Repair
from raftsql.replica.replica import Replica
from raftsql.replica.requests import INLINE_UNITS, Read
from raftsql.replica.stores import Stores, open_node
from raftsql.replica.watches import Watches

T = TypeVar("T")

log = logging.getLogger("raftsql.replica")

SMALL_ENTRIES = 256
"""A save or an apply of so few entries is done in place: see decisions 0070 and 0230."""

SMALL_BYTES = 64 << 10
"""And of so few bytes. What an apply burns is bounded apart: no size tells it."""

SLOW_SAVE_SECONDS = 0.05
"""After a save that took longer, saves leave the event loop free, whatever their size ..."""

SLOW_DISK_SECONDS = 60.0
"""... for so long."""

CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""Linux stops the other one, by which the loop lives, while the machine is suspended."""

PROMPT: Final = (Heartbeat, HeartbeatReply)
"""Messages that reads wait for: they are handled at once, since nothing else comes with them."""

_clock_ns: Final = partial(time.clock_gettime_ns, CLOCK)

SWITCH_SECONDS = 0.0005
"""How long a Python thread may keep the others waiting; the default of 5 ms ruins latency."""

LONG_APPLY_SECONDS = 10.0
"""An apply that takes longer is told in the log: all writes, and reads that must see them, wait."""

SWEEP_SECONDS = 0.1
"""How often requests are looked through for clients that stopped waiting."""

ROOM_SWEEPS = 10
"""After so many of them, the free space of the disk is looked at."""

LATE_SECONDS = 0.05
"""How often reads and writes are looked at that may keep the event loop."""

UNIT_SECONDS = 0.001
"""The processor time that a thousand steps may take: about ten times what they do take, unless each
copies a large value."""

STEP_SECONDS = 10.0
"""What a statement may take beside that, as for a single step that sorts rows."""

STEP_SECONDS_MAX = 40.0
"""The same in a large database, all text of which it may index: a megabyte takes a second."""


def wall_ms() -> int:
    return time.time_ns() // 1_000_000


class Transport(Protocol):
    """How messages and snapshots reach the other nodes."""

    def send(self, messages: Sequence[Envelope]) -> None:
        """Put messages on their way."""

    def role_changed(self, change: RoleChange) -> None:
        """Another leader, term or role."""

    def membership_changed(self) -> None:
        """Follow the membership in force, which is another one now, or now committed."""

    async def hand_over(self) -> None:
        """Let another voter lead, if one can."""


class ReplicaLoop:
    """Runs one replica in an asyncio loop."""

    def __init__(self, config: Config, stores: Stores) -> None:
        """Make the node; `start` brings it to life."""
        self.node_metrics = NodeMetrics()
        self.loop = asyncio.get_running_loop()
        self.stores = stores
        stores.journal.clock = time.perf_counter
        self.config = config
        self._random = random.SystemRandom()
        self._seeds = random.Random(self._random.getrandbits(64))
        self.node = open_node(config, stores, now=self.now_ms(), chance=self._seeds.randrange)
        self._journal = SerialExecutor(self.loop, "journal", self.fail, self.wake_if_due)
        self._database = self._database_executor()
        self._pool = ThreadPoolExecutor(READ_THREADS, thread_name_prefix="read")
        self.transport: Transport | None = None
        self.send: Callable[[Sequence[Envelope]], None] = lambda _: None
        self.ship: Callable[[NodeId], None] = lambda _: None
        """Sends a snapshot to a peer."""
        self.read_executor = ReadExecutor(self, self._pool)
        self.query = self.read_executor.run
        self.replica = Replica(self.node, self)
        self.watches = Watches(self)
        self.checkpoints = Checkpoints(self)
        self.log_compaction = LogCompaction(self, LogBounds())
        self.installer = DatabaseInstaller(self)
        self.repair = Repair(self)
        self.clock = ClusterClock(time.time_ns, _clock_ns)
        self.clock_ms = self.clock.now_ms
        """Wall-clock time, by the clocks of a majority."""
        self.seed = partial(self._seeds.getrandbits, 64)
        self.versions: dict[NodeId, str] = {}
        """The release that each of the others runs, as it said when it called last."""
        self._applying: tuple[int, float] | None = None
        """The last entry of what is being applied, and since when."""
        self._disk_is_slow_until = 0.0
        self._told_of = 0
        """The entry whose long apply the log was last told of."""
        self._followed = Membership(), Membership()
        """The memberships in force and committed that the transport was last told of."""
        self.failure: BaseException | None = None
        self.stopped = asyncio.Event()
        self._awake = False
        self._at_end: list[Callable[[], None]] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0
        self.free_bytes = 0
        """What was free on this node's disk a second ago."""
        self.free_bytes_min = 0
        """This node lacks room while less of its disk is free, and less than a fifth."""
        self.disks_are_full = False
        """Whether this node leads, and most voters lack room."""
        self._sweeper: asyncio.TimerHandle | None = None
        self._sweeps = 0
        self._has_ended = threading.Event()

    def start(self, transport: Transport) -> None:
        sys.setswitchinterval(SWITCH_SECONDS)
        self.transport, self.send = transport, transport.send
        self._sweep()
        threading.Thread(target=self._watch_over, name="late", daemon=True).start()
        self.checkpoints.start()
        self.log_compaction.start()
        self.wake()

    def _watch_over(self) -> None:
        """Cut late reads, and end the process where a statement does not end."""
        before, began = (0, 0, 0), 0.0
        while not self._has_ended.wait(LATE_SECONDS):
            if self.stores.readers.cancel_late() >= READ_THREADS:
                self._end_process("reads that can't be cut hold all threads")
            machine = self.stores.machine
            entry, seed, units = machine.running
            try:
                job, spent = self._database.working()
                for_all = self.stores.database.stat().st_size / 1e6
            except OSError:  # The thread has ended, or the file is being replaced.
                continue
            # Without a job it is the event loop that has to turn.
            doing = (job, entry, seed) if job else (0, 0, self._sweeps)
            most = min(STEP_SECONDS + for_all, STEP_SECONDS_MAX) + units * UNIT_SECONDS
            if doing != before or (job and units < 0):
                before, began = doing, spent
            elif spent - began > most:
                if job and entry > machine.applied.index:
                    self.stores.crashes.ends_by(entry)
                self._end_process(f"a statement does not end (entry {entry})")

    def _end_process(self, why: str) -> None:
        """As a crash would: nothing else stops what SQLite does in one step."""
        log.critical("%s: this process ends itself", why)
        os.kill(os.getpid(), signal.SIGKILL)

    def read_early(self, read: Read) -> None:
        self.after_turn(partial(self.read_executor.read_early, read))

    def now_ms(self) -> int:
        """The monotonic clock that the core lives by. It goes on while the machine sleeps: what was
        promised before, as a lease is, ends for the others meanwhile."""
        return _clock_ns() // 1_000_000

    def wake(self) -> None:
        """Something arrived: do a lap soon, for this and whatever comes with it."""
        if not self._awake:
            self._awake = True
            self.loop.call_soon(self._pump)

    def wake_if_due(self) -> None:
        """Do a lap if the last input has left something to do, or moved the timer forward."""
        node, replica = self.node, self.replica
        if (
            node.has_ready
            or node.tick_at < self._timer_at
            or replica.writes.gathered
            or replica.reads.has_new
        ):
            self.wake()

    def after_turn(self, call: Callable[[], None]) -> None:
        """Call it after the running lap, or in the next turn of the event loop."""
        if self._at_end is None:
            self.loop.call_soon(call)
        else:
            self._at_end.append(call)

    def _pump(self) -> None:
        self._awake = False
        if self.failure is not None:
            return
        at_end: list[Callable[[], None]] = []
        self._at_end = at_end
        try:
            self._do_lap()
        finally:
            self._at_end = None
            for call in at_end:
                try:
                    call()
                except Exception:  # The others are called all the same.
                    log.exception("what follows a lap failed")

    def _do_lap(self) -> None:
        node, now = self.node, _clock_ns() // 1_000_000
        try:
            if now >= node.tick_at:
                node.tick(now)
            elif now > node.now:
                node.now = now
            self.replica.advance()
            under_way = self.node_metrics.uncommitted
            if under_way and under_way[0][0] <= node.log.committed:
                self.node_metrics.committed(node.log.committed)
        except Exception as error:
            self.fail(error)
            return
        in_force, committed = self._followed
        if in_force is not node.membership or committed is not node.committed_membership:
            self._followed = node.membership, node.committed_membership
            if self.transport is not None:
                self.transport.membership_changed()
        if self.watches.waiting:
            self.watches.applied()
        # A timer that is early only costs a lap; most are put off before they are due.
        if self._timer is None or node.tick_at < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = node.tick_at
            seconds = max(0.0, (node.tick_at - now) / 1000)
            self._timer = self.loop.call_later(seconds, self._due)

    def _due(self) -> None:
        self._timer = None
        self.wake()

    def _sweep(self) -> None:
        if self._sweeps % ROOM_SWEEPS == 0:
            self._look_for_room()
        self._sweeps += 1
        self.replica.expire()
        self.watches.expire(self.node.now)
        last = self._applying[0] if self._applying is not None else 0
        is_long = self.applying_seconds > LONG_APPLY_SECONDS and self.failure is None
        if is_long and last != self._told_of:
            self._told_of = last
            log.warning(
                "the database has been applying what ends with entry %d for %g s: writes wait until"
                " it is done, and reads that must see them", last, LONG_APPLY_SECONDS,
            )  # fmt: skip
        self.wake()
        self._sweeper = self.loop.call_later(SWEEP_SECONDS, self._sweep)

    def _look_for_room(self) -> None:
        disk = shutil.disk_usage(self.stores.database.parent)
        lacks = disk.free < min(self.free_bytes_min, disk.total // 5)
        if lacks and not self.node.low_on_disk:
            log.warning(
                "the disk of %s is almost full: %d MiB are free. Once most nodes have as little,"
                " writes are refused: make room", self.stores.database.parent, disk.free >> 20,
            )  # fmt: skip
        self.node.low_on_disk = lacks
        self.disks_are_full = self.node.disks_are_full
        self.free_bytes = disk.free

    @property
    def applying_seconds(self) -> float:
        """For how long the database has been at what it applies now."""
        return 0.0 if self._applying is None else self.loop.time() - self._applying[1]

    def receive(self, source: NodeId, messages: Sequence[Message]) -> bool:
        """Handle messages of a peer; return False if the cluster has removed it."""
        if self.failure is not None:
            return True
        if source in self.node.committed_membership.removed:
            return False
        node, cluster, now = self.node, self.config.cluster, _clock_ns() // 1_000_000
        try:
            for message in messages:
                node.step(Envelope(cluster, source, node.id, message), now)
        except Exception as error:
            self.fail(error)
            return True
        if node.has_ready or node.tick_at < self._timer_at:
            if self._awake or type(messages[-1]) not in PROMPT:
                self.wake()
            else:
                self._pump()
        return True

    # The replica's World.

    @property
    def machine(self) -> StateMachine:
        return self.stores.machine

    def save(self, save: Save) -> None:
        """Write to the journal: in place when little, but not while appends wait to leave."""
        leads, alone = self.replica.leads, len(self.node.membership.members) <= 1
        is_quick = (alone or not leads) and self.loop.time() > self._disk_is_slow_until
        small = is_quick and _is_small(save.entries)
        if leads and save.entries:
            self.node_metrics.proposed(save.entries[-1].index)
        self._journal.do(partial(self._write, save), self.replica.saved, small=small)

    def _write(self, save: Save) -> Save:
        journal, began = self.stores.journal, time.perf_counter()
        if save.reset is not None:
            journal.reset(save.reset, save.state)
            self.stores.datadir.forget_install(save.reset)
        if save.state is not None or save.entries:
            journal.save(save.state, save.entries)
        seconds = time.perf_counter() - began
        self.node_metrics.save.add(seconds)
        self.node_metrics.sync.add(journal.sync_seconds)
        if seconds > SLOW_SAVE_SECONDS:
            self._disk_is_slow_until = self.loop.time() + SLOW_DISK_SECONDS
        return save

    def on_journal(self, job: Callable[[], T], then: Callable[[T], None]) -> None:
        """Do a job where the journal is written, in order with saves."""
        self._journal.do(job, then, small=False)

    def answers(self, index: int) -> None:
        self.stores.crashes.answers(index)

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply in place when there is little to apply, and it is as quick as it looks."""
        first, last = entries[0].index, entries[-1].index
        self._applying = last, self.loop.time()
        if first <= self.stores.crashes.careful_upto:
            alone = partial(self._apply_one_by_one, entries)
            self._database.do(alone, partial(self._applied, entries), small=False)
            return
        self.stores.crashes.note(first, last)
        small = _is_small(entries)
        job = partial(self._apply, entries, INLINE_UNITS if small else None)
        self._database.do(job, partial(self._applied, entries), small=small)

    def _apply(self, entries: Sequence[Entry], budget: int | None = None) -> list[bytes | None]:
        """Apply entries. Work beyond the budget is left to the executor's thread, since it would
        delay heartbeats."""
        machine, began = self.stores.machine, time.perf_counter()
        try:
            answers = machine.apply(entries, budget=budget, verify=self.installer.verify)
        except BudgetExceeded as news:
            if budget is None:
                raise
            done, rest = news.answers, entries[len(news.answers) :]
            raise JobTakesLonger(lambda: done + self._apply(rest)) from None
        self.node_metrics.apply.add(time.perf_counter() - began)
        return answers

    def _apply_one_by_one(self, entries: Sequence[Entry]) -> list[bytes | None]:
        stores = self.stores
        applied = stores.machine.applied.index
        return apply_one_by_one(entries, self._apply, stores.crashes, applied=applied)

    def _applied(self, entries: Sequence[Entry], answers: list[bytes | None]) -> None:
        self._applying = None
        done = len(answers)
        if done < len(entries):
            # A restore is next: it takes its time, and the rest waits for it.
            self.stores.crashes.note(0, 0)
            self.replica.applied(entries[:done], answers, more=True)
            self.installer.restore(entries[done], partial(self._restored, entries[done + 1 :]))
        else:
            self.replica.applied(entries, answers)

    def _restored(self, rest: Sequence[Entry], entry: Entry, answer: bytes | None) -> None:
        """The restore is done; go on with what was handed out with it."""
        if rest:
            self.replica.applied([entry], [answer], more=True)
            self.apply(rest)
        else:
            self._applied([entry], [answer])
        self.wake()

    def on_database(
        self, job: Callable[[], T], then: Callable[[T], None], *, small: bool = True
    ) -> None:
        """Do a job where the database is written, in order with everything else there. While the
        database is repaired there is none: what asks was told that it has ended."""
        if self.repair.fault is None:
            self._database.do(job, then, small=small)

    def _database_executor(self) -> SerialExecutor:
        # A result may have begun a transaction upon what was applied, whatever the core has to do.
        return SerialExecutor(self.loop, "database", self._database_failed, self.wake)

    def _database_failed(self, error: BaseException) -> None:
        if self.failure is not None or not self.repair.takes_over(error):
            self.fail(error)

    async def restart_database(self) -> None:
        """Let what runs where the database is written come to its end, unheard, and close it."""
        self._applying = None
        self.stores.crashes.note(0, 0)
        installing = self.node.installing
        ended, self._database = self._database, self._database_executor()
        self.stores.machine.interrupt()
        await ended.abandon()
        if installing is not None and installing is self.node.installing:
            self.node.install_failed()  # It was left off as well: the leader sends another one.
        self.stores.machine.close()
        self.stores.readers.close()

    async def run_on_database(self, job: Callable[[], T]) -> T:
        """Return the result of a part of a repair or restore, done where the database is written. A
        repair cancels the restore first."""
        done: asyncio.Future[T] = self.loop.create_future()

        def tell(result: T) -> None:
            if not done.done():  # The waiter is cancelled when the node stops.
                done.set_result(result)

        self._database.do(job, tell, small=False)
        return await done

    def install(self, snapshot: SnapshotMeta) -> None:
        """Put the database on a received snapshot, when what is under way there has ended."""
        self._database.do(partial(self._install, snapshot), self._installed, small=False)

    def _install(self, snapshot: SnapshotMeta) -> SnapshotMeta | None:
        """None when it can't be used; the database is as it was then."""
        received = self.installer.received
        if received is None or received.last != snapshot.last or not received.path.exists():
            log.warning("the file of a received snapshot is gone: it is fetched again")
            return None
        self.installer.replace_database(received.path, snapshot.last)
        return snapshot

    def _installed(self, snapshot: SnapshotMeta | None) -> None:
        if snapshot is None:
            self.node.install_failed()
        else:
            self.node_metrics.snapshots_installed += 1
            log.info("installed a snapshot up to entry %d", snapshot.last.index)
            self.replica.installed(snapshot)

    def role_changed(self, change: RoleChange) -> None:
        self.node_metrics.role_changed(change)
        follows = change.leader and change.leader != self.node.id
        log.info(
            "this node is %s in term %d%s",
            change.role,
            change.term,
            f", led by node {change.leader}" if follows else "",
        )
        if self.transport is not None:
            self.transport.role_changed(change)

    # The end.

    def fail(self, error: BaseException) -> None:
        """A node that can't be right stops: nothing is answered that isn't certain."""
        if isinstance(error, BudgetExceeded):
            return  # It was left off, since the node is stopping anyway.
        if self.failure is None:
            self.failure = error
            log.critical("this node stops: %s", error, exc_info=error)
            self.replica.stop()
            self.watches.stop()
            self.stopped.set()

    async def close(self) -> None:
        self._has_ended.set()
        for timer in (self._timer, self._sweeper):
            if timer is not None:
                timer.cancel()
        for part in (self.log_compaction, self.checkpoints, self.installer, self.repair):
            part.stop()
        if self.failure is None:
            self.replica.stop()
        self.watches.stop()
        self.stores.machine.interrupt()
        await self._journal.close()
        await self._database.close()
        self._pool.shutdown(wait=False, cancel_futures=True)
        self.stores.readers.close()
        if self.failure is None:
            self.stores.machine.close()
            self.stores.journal.close()
        if not is_out_of_memory(self.failure):
            self.stores.crashes.note(0, 0)
        self.stores.datadir.close()


_PAYLOAD: Final = attrgetter("payload")


def _is_small(entries: Sequence[Entry]) -> bool:
    few = len(entries) <= SMALL_ENTRIES
    return few and sum(map(len, map(_PAYLOAD, entries))) <= SMALL_BYTES
