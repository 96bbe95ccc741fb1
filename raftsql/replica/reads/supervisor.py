"""Starts, informs, limits and kills the readers of one database.

A reader serves one user, so killing it harms no other user. A user has up to `READERS_PER_CORE`
readers for each core. A query that has lost its reader runs again in a separate set of readers,
each of which runs one query at a time. If it crashes that reader too, the error is final.

The supervisor performs no I/O and reads no clock by itself. In production its readers are
processes; the simulators give it readers that run in the same process.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple, Protocol, assert_never

import apsw

from raftsql.engine.errors import DatabaseCorrupted
from raftsql.engine.queries.reader import ReadBusy
from raftsql.replica.checkpoints.rules import LARGE_WAL_BYTES
from raftsql.replica.reads import protocol
from raftsql.replica.reads.memory_budget import MemoryBudget
from raftsql.replica.reads.protocol import NodeMessage, State, Status, StatusPage, Usage
from raftsql.replica.reads.shares import (
    MAX_HELD_VIEWS,
    MIN_PERMITS,
    SPARE_VIEWS,
    TOO_MANY_HELD,
    Resource,
    SharedLimit,
)
from raftsql.replica.replica import Replica
from raftsql.replica.requests import CommandReply, Read
from raftsql.sql.access import Access, share_left
from raftsql.sql.commands import ErrorCode
from raftsql.sql.timeouts import TimeoutPolicy

log = logging.getLogger("raftsql.replica")

READERS_PER_CORE: Final = 2

MAX_RUNNING: Final = 16
"""Maximum number of queries that run in one reader at a time."""

CHECK_MS: Final = 250
"""Interval at which the node asks each reader for a report."""

MAX_MISSED_CHECKS: Final = 20
"""The number of unanswered checks after which a reader is killed. Counting checks instead of time
spares the readers of a node that was itself paused."""

MAX_STARTUP_CHECKS: Final = 120
"""The same limit for the first report, before which the fork server may have to start."""

IDLE_MS: Final = 30_000
"""Time after which an unused reader exits."""

WARNING_MS: Final = 60_000
"""Minimum interval between warnings about the limit on read views."""


class ReadLimits(NamedTuple):
    """The settings that concern readers."""

    max_workers: int = 16
    max_memory_bytes: int = 1 << 30
    timeouts: TimeoutPolicy = TimeoutPolicy()
    slow_statement_ms: int = 0
    cores: int = 1


class Process(Protocol):
    """A running reader, which reports to `Supervisor.received` and `Supervisor.exited`."""

    def send(self, message: NodeMessage) -> None: ...

    def send_socket(self, sock: socket.socket) -> None:
        """Pass a client's socket ahead of its `Open` message. Raises ReadBusy."""

    def kill(self) -> None:
        """Kill the reader. After this call, it reports neither messages nor its exit."""


class Loss(NamedTuple):
    """Why a stream has closed."""

    error_code: ErrorCode
    message: str
    is_final: bool = False
    """Whether the stream's one open request has crashed a reader in which it ran alone."""


class StreamOwner(Protocol):
    """The node's end of a stream in a reader."""

    def is_valid(self) -> bool:
        """Return whether the stream's login is still valid."""

    def receive(self, message: protocol.Frames | protocol.Reads | protocol.Ended) -> None: ...

    def closed(self, loss: Loss) -> None: ...


class ReaderHandle:
    """The node's knowledge of one reader."""

    process: Process

    def __init__(self, user: int, *, runs_alone: bool, now_ms: int) -> None:
        self.user = user
        self.runs_alone = runs_alone
        self.usage = Usage(used_ms=now_ms, oldest_view_ms=now_ms)
        self.streams: dict[int, StreamOwner] = {}
        self.sockets: set[int] = set()
        """The streams whose sockets the reader owns."""
        self.open_requests = 0
        """The requests that the node has passed on, and that have no response yet."""
        self.identity: tuple[bytes, bytes] | None = None
        """The reader's throwaway key and certificate, once a client has needed them."""
        self.awaiting: dict[int, Read] = {}
        self.missed_checks = 0
        self.is_retiring = False

    @property
    def has_started(self) -> bool:
        return self.usage.epoch > 0

    @property
    def is_slow(self) -> bool:
        return self.usage.is_slow or (self.missed_checks > 2 and self.has_started)

    @property
    def is_idle(self) -> bool:
        return self.usage.is_idle and not self.open_requests

    @property
    def may_have_transactions(self) -> bool:
        """Whether a transaction may be open on a socket. A new one can't be once `Retire` works."""
        return bool(self.sockets) and bool(self.usage.transactions or not self.usage.is_retiring)

    def send(self, message: NodeMessage) -> None:
        self.process.send(message)

    def close_stream(self, stream: int) -> StreamOwner | None:
        self.sockets.discard(stream)
        if (owner := self.streams.pop(stream, None)) is not None:
            self.send(protocol.Close(stream))
        return owner


class Supervisor:
    """The readers of one database. It implements `ReadViews` for the checkpoints."""

    def __init__(
        self,
        replica: Replica,
        page: StatusPage,
        start_process: Callable[[ReaderHandle], Process],
        *,
        access: Callable[[], Access],
        fail: Callable[[BaseException], None],
    ) -> None:
        """`start_process` may raise `ReadBusy`. `fail` is called if the database is corrupted."""
        self._replica = replica
        self._now_ms = replica.io.now_ms
        self._page = page
        self._start_process = start_process
        self._access = access
        self._fail = fail
        self.readers: list[ReaderHandle] = []
        self._permits = SharedLimit[ReaderHandle](Resource.PERMIT, 0, minimum=MIN_PERMITS)
        self._views = SharedLimit[ReaderHandle](Resource.VIEWS, MAX_HELD_VIEWS, spare=SPARE_VIEWS)
        self._epoch = 0
        self._published: tuple[object, ...] = ()
        """The facts that the current epoch stands for."""
        self._conditions: tuple[object, ...] = ()
        """Those of the facts that no query's correctness depends on, as of the last sweep."""
        self._is_paused = False
        self._check = 0
        self._check_at_ms = self._warn_at_ms = 0
        self.on_report: Callable[[ReaderHandle, protocol.Report], None] = lambda *_: None
        self.on_trace: Callable[[protocol.Traced], None] = lambda _: None
        self.kills = 0
        """Number of readers that ignored an interrupt, took too much memory or crashed."""
        self.configure(ReadLimits())
        replica.scheduler.readers_have_transactions = self.has_transactions

    def configure(self, limits: ReadLimits) -> None:
        self.limits = limits
        self._memory = MemoryBudget(limits.max_memory_bytes)
        self._permits.limit = limits.max_workers
        self._permits.distribute()
        self._published = ()

    # Publishing.

    def publish(self) -> Status | None:
        """Update the status page, if there are readers. See `protocol` for when to call this."""
        if not self.readers:
            return None
        replica = self._replica
        node = replica.node
        # The writer thread changes the permissions before the index, so read them in reverse.
        permissions_index = max(replica.io.machine.applied.index, node.log.applied)
        access = self._access()
        is_unusable = replica.stopped or bool(replica.suspended) or node.removed
        leadership = node.term, node.leader, bool(replica.handovers)
        facts = access, leadership, is_unusable, self._is_paused, self._conditions
        if facts != self._published:
            self._published = facts
            self._epoch += 1
            for reader in list(self.readers):
                self._inform(reader, access, is_unusable=is_unusable)
        caught_up_at_ms = replica.reads.caught_up_at_ms
        status = Status(
            self._epoch,
            node.now,
            node.lease_until,
            node.log.committed,
            node.log.applied,
            permissions_index,
            -1 if caught_up_at_ms is None else caught_up_at_ms,
        )
        self._page.write(status)
        return status

    def _inform(self, reader: ReaderHandle, access: Access, *, is_unusable: bool) -> None:
        """Close the streams that are no longer authenticated, and then send the new `State`."""
        loss = Loss(ErrorCode.OVERLOADED, "the user was removed or the password has changed")
        if access.is_enabled and access.user_by_number(reader.user) is None:
            self._remove(reader, loss)
            return
        for stream, owner in list(reader.streams.items()):
            if not owner.is_valid():
                reader.close_stream(stream)
                owner.closed(loss)
        replica = self._replica
        node = replica.node
        members = {number: each.address for number, each in node.membership.members.items()}
        state = State(
            epoch=self._epoch,
            user=reader.user,
            permissions=access.permissions(reader.user),
            timeouts=self.limits.timeouts,
            slow_statement_ms=self.limits.slow_statement_ms,
            max_running=1 if reader.runs_alone else MAX_RUNNING,
            term=node.term,
            leader=members.get(node.leader, ""),
            members=members,
            leads=node.leader == node.id,
            is_handing_over=bool(replica.handovers),
            is_unusable=is_unusable,
            is_impaired=replica.read_rejection() is not None,
            is_paused=self._is_paused,
            has_large_wal=replica.io.machine.wal_bytes > LARGE_WAL_BYTES,
        )
        reader.send(state)

    # Choosing a reader.

    def choose(self, user: int, *, for_socket: bool = False, alone: bool = False) -> ReaderHandle:
        """Return the reader for a client's socket, or for a new read view. Raises ReadBusy."""

        def load(reader: ReaderHandle) -> tuple[bool, int, int]:
            work = len(reader.sockets) if for_socket else reader.open_requests
            return reader.is_slow, work, reader.usage.held_views // SPARE_VIEWS

        serving = [reader for reader in self.readers if not reader.is_retiring]
        own = [reader for reader in serving if reader.user == user and reader.runs_alone is alone]
        best = min(own, key=load, default=None)
        if best is not None:
            limit = self._permits.share_of(user)
            if alone:
                limit = max(limit, MIN_PERMITS)
            elif not best.is_slow:
                limit = min(limit, READERS_PER_CORE * self.limits.cores)
            is_at_limit = len(own) >= limit or len(serving) >= self._memory.max_readers
            if is_at_limit or not any(load(best)):
                best.usage.used_ms = self._now_ms()
                return best
        idle = [reader for reader in serving if reader.is_idle]
        if idle and len(serving) >= self._memory.max_readers:
            self._retire(min(idle, key=lambda reader: reader.usage.used_ms))
        return self._start(user, runs_alone=alone)

    def _start(self, user: int, *, runs_alone: bool) -> ReaderHandle:
        reader = ReaderHandle(user, runs_alone=runs_alone, now_ms=self._now_ms())
        reader.process = self._start_process(reader)
        self.readers.append(reader)
        self._published = ()
        self.publish()
        if reader not in self.readers:
            raise ReadBusy("the user was removed")
        self._permits.demand(reader, protocol.Demand(Resource.PERMIT, 0, 1))
        self._views.demand(reader, protocol.Demand(Resource.VIEWS, 0, 0))
        return reader

    def owner_of(self, stream: int) -> ReaderHandle | None:
        """Return the reader that has the socket of `stream`."""
        return next((reader for reader in self.readers if stream in reader.sockets), None)

    # The readers' messages.

    def received(self, reader: ReaderHandle, message: protocol.ReaderMessage) -> None:
        match message:
            case protocol.Frames() | protocol.Reads() | protocol.Ended():
                if (owner := reader.streams.get(message.stream)) is not None:
                    owner.receive(message)
            case protocol.AwaitIndex():
                self._await_index(reader, message)
            case protocol.Report():
                self._reported(reader, message)
            case protocol.Demand(resource):
                limit = self._permits if resource == Resource.PERMIT else self._views
                limit.demand(reader, message)
            case protocol.Withdraw(number):
                if number in reader.awaiting:
                    reader.awaiting[number].cancelled = True
            case protocol.Close(stream):
                reader.sockets.discard(stream)
                if (owner := reader.streams.pop(stream, None)) is not None:
                    owner.closed(Loss(ErrorCode.READER_LOST, "the reader has closed the stream"))
            case protocol.Corrupted(path):
                error = apsw.exception_for(apsw.SQLITE_IOERR_DATA)
                self._fail(DatabaseCorrupted(Path(path), error))
            case protocol.Logged(logger, level, text, about):
                logging.getLogger(logger).log(level, "%s", text, extra={"about": about})
            case protocol.Traced():
                self.on_trace(message)
            case _:
                assert_never(message)

    def _await_index(self, reader: ReaderHandle, asked: protocol.AwaitIndex) -> None:
        def allow(_result: bytes, _index: int) -> None:
            del reader.awaiting[asked.number]
            if (status := self.publish()) is not None:
                reader.send(protocol.Allowed(asked.number, status))

        def refuse(error_code: ErrorCode, message: str) -> None:
            del reader.awaiting[asked.number]
            reader.send(protocol.Refused(asked.number, error_code, message))

        read = reader.awaiting[asked.number] = Read(
            "",
            None,
            CommandReply(allow, refuse),
            options=asked.options,
            bookmark_index=asked.bookmark_index,
            deadline_ms=asked.deadline_ms,
            is_forwardable=True,
            wait_deadline_ms=asked.wait_deadline_ms,
        )
        if self._replica.should_forward(read.options, read.bookmark_index, read.wait_deadline_ms):
            refuse(ErrorCode.OVERLOADED, "this node cannot serve the read now")
        else:
            self._replica.read(read)

    def _reported(self, reader: ReaderHandle, report: protocol.Report) -> None:
        usage = report.usage
        if usage.used_ms > reader.usage.used_ms:
            self._replica.node.expect_readers()
        usage.used_ms = max(usage.used_ms, reader.usage.used_ms)
        reader.usage, reader.missed_checks = usage, 0
        self.on_report(reader, report)
        if usage.is_stuck:
            self._kill(reader, "a query in its reader could not be interrupted")
        elif usage.is_retiring and reader.is_idle and not reader.sockets:
            self._remove(reader, Loss(ErrorCode.READER_LOST, "its reader has exited"))
        elif not usage.has_permit:
            self._limit_memory()

    def exited(self, reader: ReaderHandle, *, crashed: bool) -> None:
        """Handle the exit of a reader, caused either by a crash or by closing the database."""
        if not crashed:
            self._remove(reader, Loss(ErrorCode.READER_LOST, "the database was replaced"))
        elif not reader.has_started:
            message = "cannot start a reader process: the system may be out of processes or memory"
            self._remove(reader, Loss(ErrorCode.OVERLOADED, message))
        else:
            is_final = reader.runs_alone and reader.open_requests == 1
            self._kill(reader, "its reader has crashed or was killed", is_final=is_final)

    # Limits and deadlines.

    def sweep(self) -> None:
        """Check on the readers, and stop those that are unused. Call this periodically."""
        replica, now_ms = self._replica, self._now_ms()
        has_large_wal = replica.io.machine.wal_bytes > LARGE_WAL_BYTES
        self._conditions = replica.read_rejection(), has_large_wal, replica.node.membership
        self.publish()
        if now_ms < self._check_at_ms:
            return
        self._check_at_ms = now_ms + CHECK_MS
        for reader in list(self.readers):
            reader.missed_checks += 1
            limit = MAX_MISSED_CHECKS if reader.has_started else MAX_STARTUP_CHECKS
            if reader.missed_checks > limit:
                self._kill(reader, "its reader has stopped responding")
            elif reader.is_idle and now_ms - reader.usage.used_ms > IDLE_MS:
                self._retire(reader)
        self.check()
        if (waiting := self.waiting_views) and now_ms >= self._warn_at_ms:
            self._warn_at_ms = now_ms + WARNING_MS
            log.warning(
                "%d reads are waiting, because %s. `raftsql status --activity` lists the open"
                " transactions",
                waiting,
                TOO_MANY_HELD,
            )

    def check(self, *, lists_activities: bool = False) -> int:
        """Ask all readers for a report, and return the number that their reports will repeat."""
        self._check += 1
        for reader in self.readers:
            reader.send(protocol.Check(self._check, lists_activities))
        return self._check

    def _limit_memory(self) -> None:
        def resting() -> list[ReaderHandle]:
            return [reader for reader in self.readers if not reader.usage.has_permit]

        while largest := self._memory.reader_to_kill(resting()):
            self._kill(largest, "the open results together exceed max_read_memory_bytes")
        for reader in self._memory.caches_to_drop(resting()):
            reader.usage.cache_bytes = 0
            reader.send(protocol.DropCaches())

    def _retire(self, reader: ReaderHandle) -> None:
        if not reader.is_retiring:
            reader.is_retiring = True
            reader.send(protocol.Retire())

    def _kill(self, reader: ReaderHandle, reason: str, *, is_final: bool = False) -> None:
        self.kills += 1
        log.warning("a user's open reads were interrupted, because %s", reason)
        self._remove(reader, Loss(ErrorCode.READER_LOST, reason, is_final))

    def _remove(self, reader: ReaderHandle, loss: Loss) -> None:
        if reader not in self.readers:
            return
        self.readers.remove(reader)
        reader.process.kill()
        self._permits.remove(reader)
        self._views.remove(reader)
        for read in reader.awaiting.values():
            read.cancelled = True
        reader.sockets.clear()
        while reader.streams:
            reader.streams.popitem()[1].closed(loss)

    # What the readers hold, according to their latest reports.

    @property
    def held_views(self) -> int:
        return sum(reader.usage.held_views for reader in self.readers)

    @property
    def waiting_views(self) -> int:
        return sum(reader.usage.waiting_views for reader in self.readers)

    @property
    def transactions(self) -> int:
        """The number of transactions that have not reached the node."""
        return sum(reader.usage.transactions for reader in self.readers)

    def has_transactions(self) -> bool:
        """Return whether such a transaction may be open. During a handover, no new one begins."""
        self.publish()
        return any(
            reader.sockets and (reader.usage.transactions or reader.usage.epoch < self._epoch)
            for reader in self.readers
        )

    def may_have_view_from(self, time_ms: int) -> bool:
        """Return whether a read view that was open at `time_ms` may still hold the WAL."""
        return any(reader.usage.oldest_view_ms <= time_ms for reader in self.readers)

    # Making room for a restart of the WAL, and stopping.

    @property
    def has_unstored_results(self) -> bool:
        return any(reader.usage.has_unstored_results for reader in self.readers)

    def store_results(self, *, each_bytes: int, total_bytes: int) -> None:
        stored = sum(reader.usage.stored_bytes for reader in self.readers)
        storing = [reader for reader in self.readers if reader.usage.has_unstored_results]
        for reader in storing:
            own = sum(each.usage.stored_bytes for each in self.readers if each.user == reader.user)
            # Each byte that a user stores counts twice against that user's share.
            left = (
                share_left(own, stored, total_bytes) // 2 if reader.user else total_bytes - stored
            )
            allowed = reader.usage.stored_bytes + left // len(storing)
            reader.send(protocol.StoreResults(each_bytes, allowed))

    def pause(self) -> None:
        self._is_paused = True
        self.publish()

    def resume(self) -> None:
        self._is_paused = False
        self.publish()

    def evict(self, reason: str, *, spares_results: bool) -> None:
        for reader in self.readers:
            reader.send(protocol.Evict(reason, spares_results))

    def drain(self) -> None:
        """Make the readers close each client's socket as soon as it is idle, for shutdown."""
        for reader in self.readers:
            if reader.sockets:
                self._retire(reader)

    def stop(self) -> None:
        for reader in list(self.readers):
            self._remove(reader, Loss(ErrorCode.SHUTTING_DOWN, "the node is shutting down"))
