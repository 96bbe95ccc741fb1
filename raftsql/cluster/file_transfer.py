"""Transfers snapshots, restore files and checksums between nodes.

A node needs a snapshot of another node's database when it is new, when the leader has compacted the
log entries that it is missing, or when its own database has diverged. Before a restore, every node
needs the file to restore.

The receiver always pulls the file, and identifies it by its digest. An interrupted transfer resumes
at the last offset. Each transfer uses a separate connection, to avoid delaying heartbeats. A call
that waits for a copy or a transfer has no deadline, and the other node reports its progress.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import aclosing
from functools import partial
from itertools import product
from typing import Any, Final

import apsw

from raftsql.cluster.handshake import HandshakeRejected, NodeInfo
from raftsql.cluster.peer_codec import (
    decode_checksum,
    decode_membership,
    encode_checksum,
    encode_membership,
)
from raftsql.engine.files.checksum import Checksum
from raftsql.net.calls import Context
from raftsql.net.dialer import Dialer, Unreachable
from raftsql.raft.messages import NodeId, Position, SnapshotMeta
from raftsql.replica.database import (
    Comparison,
    CorruptionFound,
    Database,
    FetchedSnapshot,
    FileMissing,
    FileStore,
    Health,
    JobCancelled,
    NoChecksum,
    PartialFile,
    RaftSnapshot,
    RepairStatus,
    VacuumState,
    VacuumStatus,
)
from raftsql.sql.commands import Restore
from raftsql.util.jobs import spawn
from raftsql.util.progress import STALL_SECONDS, Stalled, reports, unless_stalled
from raftsql.util.threads import JobThread
from raftsql_proto import peers_pb2 as wire
from raftsql_proto.peers_pb2_grpc import PeersStub

PART_SECONDS: Final = 30.0
"""Timeout for receiving one chunk of a file."""

MAX_CHUNK_BYTES: Final = 960 << 10
"""Maximum size in bytes of one chunk of a transferred file.

Protobuf encodes a message into a buffer whose size is a power of two. A chunk of exactly 1 MiB
would leave no room for its length prefix, so protobuf would copy the chunk to a larger buffer.
"""

MIN_CHUNK_BYTES: Final = 16 << 10

STATUS_SECONDS: Final = 2.0
"""Timeout for one RepairStatus or Vacuum call. The caller retries."""

MAX_REPORT_ATTEMPTS: Final = 30
"""Maximum number of attempts to notify a node of a divergence."""

REPORT_PAUSE_SECONDS: Final = 1.0

MAX_FETCH_FAILURES: Final = 3
"""Maximum number of consecutive Fetch calls that fail without delivering any data."""

CHECKSUM_SECONDS: Final = 600.0
"""Timeout for a Checksum call that has no deadline."""

RETRY_SECONDS: Final = 1.0
"""Initial delay before retrying a failed snapshot transfer. The delay doubles after each failure,
because causes such as a full disk persist. Without a delay, the Raft core would retry at every
message."""

MAX_RETRY_SECONDS: Final = 15.0

COPY_ERRORS: Final = (JobCancelled, apsw.Error, OSError)
"""Errors after which copying the database may succeed on a later attempt."""

PROBLEMS: Final = (FileMissing, HandshakeRejected, *COPY_ERRORS)
"""Errors that are reported to the calling node in the `problem` field of the response."""

log = logging.getLogger("raftsql.cluster")


class Bandwidth:
    """A bandwidth limit that is shared by a node's file transfers."""

    def __init__(self, bytes_per_second: int) -> None:
        """Create a limit of `bytes_per_second`. A value of 0 means unlimited."""
        self.bytes_per_second = bytes_per_second
        self._free_at = 0.0
        """The earliest time at which the next chunk may be sent without exceeding the rate."""

    def wait(self, size_bytes: int, now: float) -> float:
        """Reserve bandwidth for a chunk, and return the number of seconds to wait before sending
        it."""
        if not self.bytes_per_second:
            return 0.0
        begin = max(now, self._free_at)
        self._free_at = begin + size_bytes / self.bytes_per_second
        return begin - now

    @property
    def chunk_bytes(self) -> int:
        """The chunk size in bytes.

        Chunks are smaller under a low bandwidth limit, so that even a slow transfer reports
        progress regularly.
        """
        if not self.bytes_per_second:
            return MAX_CHUNK_BYTES
        return max(MIN_CHUNK_BYTES, min(MAX_CHUNK_BYTES, self.bytes_per_second // 4))


class FileTransfer:
    """Serves files and checksums to other nodes, and fetches files and checksums from them."""

    def __init__(self, me: NodeInfo, database: Database, *, bytes_per_second: int = 0) -> None:
        """Set up file transfers that send at most `bytes_per_second` in total (0 is unlimited)."""
        self._me = me
        self._database = database
        self._bandwidth = Bandwidth(bytes_per_second)
        self._fetching = asyncio.Lock()
        self._receiving_store = database.files.restores
        """The store into which the holder of `_fetching` fetches. Other fetches wait for it."""
        self._disk = JobThread("fetch")
        self._reports: set[asyncio.Task[None]] = set()
        """The divergence notifications that are in flight."""
        self._installing: tuple[int, asyncio.Task[Any]] | None = None
        """The term of the leader whose snapshot is being fetched, and the task that fetches it."""
        self.snapshots_fetching = 0
        """The number of snapshots that this node is fetching, to catch up or for a repair."""
        self._sending: dict[NodeId, asyncio.Task[None]] = {}
        """The task for each follower that is fetching a snapshot from this node."""
        self._backoffs: dict[NodeId, float] = {}
        """The next retry delay for each follower that failed to install a snapshot."""
        self.member_reports: dict[NodeId, str] = {}
        """The latest report of each node that is working on a call from this node."""

    @property
    def dialer(self) -> Dialer:
        return self._me.dialer

    def addresses(self) -> dict[NodeId, str]:
        members = self._database.group.membership.members
        return {n: m.address for n, m in members.items() if n != self._me.node}

    def _address_of(self, node: NodeId) -> str:
        address = self.addresses().get(node)
        if address is None:
            raise Unreachable(f"node {node} is not a member of the cluster")
        return address

    # Calls to other nodes.

    async def checksum(self, node: NodeId, address: str, index: int, seconds: float) -> Checksum:
        """Return a node's checksum at a VERIFY entry. Raises NoChecksum or Unreachable."""
        request = wire.EntryRequest(hello=self._me.hello(node), index=index)
        response = await self.dialer.call(address, "Checksum", request, seconds)
        if response.corrupted:
            raise CorruptionFound(response.problem)
        if response.problem:
            raise NoChecksum(response.problem)
        return decode_checksum(response.checksum)

    async def repair_status(self, node: NodeId, *, elect: bool = False) -> RepairStatus | None:
        """Return the state of a node's database, or None if the node doesn't respond.

        If `elect` is true, the node may campaign even if it is stuck.
        """
        request = wire.RepairStatusRequest(hello=self._me.hello(node), elect=elect)
        try:
            address = self._address_of(node)
            response = await self.dialer.call(address, "RepairStatus", request, STATUS_SECONDS)
        except Unreachable:
            return None
        if response.problem:
            return None
        return RepairStatus(
            node,
            response.applied,
            Health(response.health),
            response.unchecked,
            response.kept,
            response.committed,
            response.reason,
            response.statement,
            list(response.discarded),
            response.is_copy,
        )

    async def vacuum(
        self, node: NodeId, index: int, term: int, *, start: bool
    ) -> VacuumStatus | None:
        """Return how far a node is with a VACUUM, or None if the node doesn't respond.

        If `start` is true, the node begins its run.
        """
        request = wire.VacuumRequest(
            hello=self._me.hello(node), term=term, index=index, start=start
        )
        try:
            address = self._address_of(node)
            response = await self.dialer.call(address, "Vacuum", request, STATUS_SECONDS)
        except Unreachable:
            return None
        if response.problem:
            return None
        return VacuumStatus(VacuumState(response.state), response.reason, response.code)

    def report_later(self, node: NodeId, report: Comparison) -> None:
        """Send `report` to `node` in the background."""
        task = spawn(self._report(node, report))
        self._reports.add(task)
        task.add_done_callback(self._reports.discard)

    async def _report(self, node: NodeId, report: Comparison) -> None:
        request = wire.ComparisonReport(
            hello=self._me.hello(node),
            index=report.position,
            healthy=report.majority,
            differing=report.differing,
        )
        for _ in range(MAX_REPORT_ATTEMPTS):
            try:
                await self.dialer.call(self._address_of(node), "Repair", request, PART_SECONDS)
                return
            except Unreachable:
                await asyncio.sleep(REPORT_PAUSE_SECONDS)
        if node in report.differing:
            log.error(
                "cannot notify node %d of the divergence; run `raftsql verify` when it is"
                " reachable again",
                node,
            )

    def describe_members(self) -> list[str]:
        """Describe each node that this node is waiting for."""
        return [f"node {node} is {report}" for node, report in self.member_reports.items()]

    async def _follow(self, node: NodeId, address: str, method: str, request: Any) -> Any:
        """Return the response that follows a call's reports. Raises Unreachable or Stalled."""
        latest = "starting the transfer"

        async def call() -> Any:
            nonlocal latest
            with self.dialer.translating_errors(address):
                async with self.dialer.channel(address) as channel:
                    invoke = getattr(PeersStub(channel), method)
                    async for response in invoke(request, metadata=self.dialer.metadata):
                        if not response.progress:
                            return response
                        self.member_reports[node] = latest = response.progress
            raise Unreachable("the stream is closed")

        try:
            return await unless_stalled(f"node {node}", call(), lambda: latest, STALL_SECONDS)
        finally:
            self.member_reports.pop(node, None)

    async def prefetch(self, node: NodeId, address: str, restore: Restore) -> str:
        """Ask a node to fetch a restore file from this node. Return an empty string on success, or
        the node's error message. Raises Unreachable or Stalled."""
        request = wire.PrefetchRequest(
            hello=self._me.hello(node),
            digest=restore.digest,
            size_bytes=restore.size_bytes,
            after_index=self._database.log.last_index,
        )
        response = await self._follow(node, address, "Prefetch", request)
        return "" if response.accepted else response.problem or "unknown error"

    async def install(
        self, node: NodeId, address: str, snapshot: RaftSnapshot, *, term: int
    ) -> str:
        """Ask a follower to fetch a snapshot from this node and to install the snapshot.

        Return an empty string on success, or the follower's error message. Raises Unreachable or
        Stalled.
        """
        request = wire.InstallSnapshotRequest(
            hello=self._me.hello(node), term=term, snapshot=_encode(snapshot)
        )
        response = await self._follow(node, address, "InstallSnapshot", request)
        return "" if response.accepted else response.problem or "unknown error"

    async def fetch(self, restore: Restore, index: int) -> FetchedSnapshot | None:
        """Fetch the file for the restore entry at `index` from any other node.

        Return None if the file was fetched. If no node has the file, fetch and return a snapshot
        that includes the entry. Raises FileMissing if neither the file nor a snapshot can be
        fetched.
        """
        problems = []
        for wants_file, (node, address) in product((True, False), sorted(self.addresses().items())):
            try:
                if not wants_file:
                    return await self.snapshot(node, index, address)
                await self.fetch_from(node, address, restore)
                return None
            except FileMissing as missing:
                problems.append(str(missing))
        raise FileMissing("; ".join(problems) or "the cluster has no other nodes")

    async def fetch_from(
        self, node: NodeId, address: str, restore: Restore, file_store: FileStore | None = None
    ) -> None:
        """Fetch a restore file from `node`, verify the file's digest and sync the file to disk.

        Raises FileMissing.
        """
        file_store = file_store or self._database.files.restores
        async with self._fetching:
            self._receiving_store, file_store.progress = file_store, "opening the file"
            try:
                if await self._disk.run(file_store.verified, restore) is not None:
                    return
                upload = await self._disk.run(file_store.resume, restore)
                try:
                    await self._receive(node, address, restore, upload)
                    await self._disk.run(upload.finish, restore)
                finally:
                    # The thread does this after its current job, even if this task is canceled.
                    self._disk.submit(upload.pause)
            except OSError as error:
                raise FileMissing(f"cannot fetch the file from node {node}: {error}") from error

    async def _receive(
        self, node: NodeId, address: str, restore: Restore, upload: PartialFile
    ) -> None:
        failures = 0
        while upload.received_bytes < restore.size_bytes:
            before = upload.received_bytes
            try:
                with self.dialer.translating_errors(address):
                    await self._stream(node, address, restore, upload)
            except Unreachable as error:
                failures = 0 if upload.received_bytes > before else failures + 1
                if failures >= MAX_FETCH_FAILURES:
                    raise FileMissing(f"node {node} is unreachable: {error}") from error

    async def _stream(
        self, node: NodeId, address: str, restore: Restore, upload: PartialFile
    ) -> None:
        request = wire.FetchRequest(
            hello=self._me.hello(node),
            digest=restore.digest,
            size_bytes=restore.size_bytes,
            offset=upload.received_bytes,
        )
        async with self._me.dialer.channel(address) as channel:
            call = PeersStub(channel).Fetch(request, metadata=self.dialer.metadata)
            while upload.received_bytes < restore.size_bytes:
                async with asyncio.timeout(PART_SECONDS):
                    part = await call.read()
                if not isinstance(part, wire.FetchPart):
                    raise FileMissing(f"node {node} closed the stream before the end of the file")
                if part.problem:
                    raise FileMissing(f"node {node}: {part.problem}")
                await self._disk.run(upload.write, part.data)

    async def snapshot(self, node: NodeId, index: int, address: str = "") -> FetchedSnapshot:
        """Fetch a snapshot from `node`.

        The snapshot includes the log entry at `index`. `address` defaults to the node's address in
        the membership. Raises FileMissing.
        """
        request = wire.EntryRequest(hello=self._me.hello(node), index=index)
        try:
            address = address or self._address_of(node)
            response = await self._follow(node, address, "Snapshot", request)
        except Stalled as error:
            raise FileMissing(str(error)) from error
        except Unreachable as error:
            raise FileMissing(f"node {node} is unreachable: {error}") from error
        if response.problem:
            raise FileMissing(f"node {node}: {response.problem}")
        return await self.fetch_snapshot(
            node, address, _decode(response.snapshot), from_leader=False
        )

    async def fetch_snapshot(
        self, node: NodeId, address: str, snapshot: RaftSnapshot, *, from_leader: bool
    ) -> FetchedSnapshot:
        """Fetch a snapshot to a file next to the database. Raises FileMissing."""
        snapshots = self._database.snapshots
        self.snapshots_fetching += 1
        try:
            await self.fetch_from(node, address, snapshot.file, snapshots.store)
        finally:
            self.snapshots_fetching -= 1
        try:
            return await self._disk.run(partial(snapshots.take, snapshot, from_leader=from_leader))
        except OSError as error:
            raise FileMissing(
                f"cannot move the snapshot from node {node} into place: {error}"
            ) from error

    def close(self) -> None:
        """Stop fetching. Partly received files are kept, so that their transfers can resume."""
        for report in self._reports:
            report.cancel()
        self._disk.shutdown(wait=True)

    # Handlers for calls from other nodes. `PeerService` checks the handshake and reports
    # `PROBLEMS`.

    async def Checksum(self, request: wire.EntryRequest, context: Context) -> wire.ChecksumResponse:
        try:
            async with asyncio.timeout(context.time_remaining() or CHECKSUM_SECONDS):
                checksum = await self._database.repair.checksum(request.index)
        except NoChecksum as error:
            corruption = self._database.repair.corruption
            if corruption is not None:
                self._database.repair.report_corruption(corruption)
            corrupted = isinstance(error, CorruptionFound)
            return wire.ChecksumResponse(problem=str(error), corrupted=corrupted)
        return wire.ChecksumResponse(checksum=encode_checksum(checksum))

    async def RepairStatus(
        self, request: wire.RepairStatusRequest, context: Context
    ) -> wire.RepairStatusResponse:
        if request.elect:
            self._database.repair.allow_election()
        status = self._database.repair.status()
        fields: dict[str, Any] = status._asdict() | {"health": status.health.value}
        del fields["node"]
        return wire.RepairStatusResponse(**fields)

    async def Vacuum(self, request: wire.VacuumRequest, context: Context) -> wire.VacuumResponse:
        status = self._database.vacuums.respond(request.index, request.term, start=request.start)
        return wire.VacuumResponse(state=status.state.value, reason=status.reason, code=status.code)

    async def Repair(self, request: wire.ComparisonReport, context: Context) -> wire.TaskResponse:
        """Handle the result of a comparison of the replicas, which may start a repair."""
        report = Comparison(request.index, list(request.healthy), list(request.differing))
        return wire.TaskResponse(accepted=self._database.repair.report_comparison(report))

    def Prefetch(self, request: wire.PrefetchRequest) -> AsyncIterator[wire.TaskResponse]:
        """Fetch a restore file from the calling node, which is about to propose the restore
        entry."""
        database, restore = self._database, Restore(request.digest, request.size_bytes)

        async def fetch() -> wire.TaskResponse:
            await database.files.wait_for_earlier_restores(request.after_index)
            await self.fetch_from(request.hello.node, request.hello.address, restore)
            return wire.TaskResponse(accepted=True)

        def progress() -> str:
            if not self._fetching.locked():
                return f"applying the log (entry {database.log.applied.index:,})"
            return self._receiving_store.progress

        return _respond(wire.TaskResponse, fetch(), progress)

    def Snapshot(self, request: wire.EntryRequest) -> AsyncIterator[wire.SnapshotResponse]:
        snapshots = self._database.snapshots

        async def create() -> wire.SnapshotResponse:
            return wire.SnapshotResponse(snapshot=_encode(await snapshots.create(request.index)))

        return _respond(wire.SnapshotResponse, create(), lambda: snapshots.store.progress)

    def InstallSnapshot(
        self, request: wire.InstallSnapshotRequest
    ) -> AsyncIterator[wire.TaskResponse]:
        """Fetch a snapshot from the leader that made the call.

        The Raft core then decides whether to install the snapshot.
        """
        installing = self._install(request)
        return _respond(wire.TaskResponse, installing, lambda: self._receiving_store.progress)

    async def _install(self, request: wire.InstallSnapshotRequest) -> wire.TaskResponse:
        snapshot = _decode(request.snapshot)
        leader = request.hello
        self._database.snapshots.check_needed(snapshot, request.term)
        if self._installing is not None:
            term, earlier = self._installing
            if request.term < term:
                raise FileMissing("this node is already fetching a snapshot from a newer leader")
            earlier.cancel()  # Its caller has given up. The chunks received so far are kept.
        task = asyncio.current_task()
        assert task is not None, "`_respond` starts a task"
        installing = self._installing = request.term, task
        try:
            received = await self.fetch_snapshot(
                leader.node, leader.address, snapshot, from_leader=True
            )
        finally:
            if self._installing is installing:
                self._installing = None
        await self._database.snapshots.install(leader.node, request.term, snapshot.meta, received)
        return wire.TaskResponse(accepted=True)

    async def Fetch(self, request: wire.FetchRequest) -> AsyncIterator[wire.FetchPart]:
        file = Restore(request.digest, request.size_bytes)
        offset = request.offset
        files = self._database.files
        bandwidth = self._bandwidth
        while offset < file.size_bytes:
            data = await files.read_part(file, offset, bandwidth.chunk_bytes, request.hello.node)
            await asyncio.sleep(bandwidth.wait(len(data), asyncio.get_running_loop().time()))
            yield wire.FetchPart(data=data)
            self._database.snapshots.report_progress(request.hello.node)
            offset += len(data)

    # Sending snapshots to followers.

    @property
    def snapshots_sending(self) -> int:
        return len(self._sending)

    def send_snapshot(self, peer: NodeId) -> None:
        """Offer a snapshot to `peer`, unless the peer is already fetching a snapshot."""
        sending = self._sending.get(peer)
        if sending is None or sending.done():
            self._sending[peer] = spawn(self._send(peer))

    async def _send(self, peer: NodeId) -> None:
        snapshots = self._database.snapshots
        try:
            await snapshots.send(peer, partial(self._deliver, peer))
            self._backoffs.pop(peer, None)
        except (FileMissing, Unreachable, *COPY_ERRORS) as error:
            log.warning("cannot send a snapshot to node %d: %s", peer, error)
            await asyncio.sleep(self._next_backoff(peer))
        except Exception:  # Raft asks for another attempt only after `resume`.
            log.exception("internal error while sending a snapshot to node %d", peer)
            await asyncio.sleep(self._next_backoff(peer))
        finally:
            self._sending.pop(peer, None)
        snapshots.resume(peer)

    async def _deliver(self, peer: NodeId, snapshot: RaftSnapshot) -> None:
        group = self._database.group
        index = snapshot.meta.last.index
        member = group.membership.members.get(peer)
        if member is None or not group.leads:
            raise FileMissing("the follower was removed, or this node is no longer the leader")
        log.info(
            "sending a snapshot at index %d (%d bytes) to node %d",
            index,
            snapshot.file.size_bytes,
            peer,
        )
        if problem := await self.install(peer, member.address, snapshot, term=group.term):
            raise FileMissing(problem)
        log.info("node %d received the snapshot at index %d", peer, index)

    def _next_backoff(self, peer: NodeId) -> float:
        seconds = self._backoffs.get(peer, RETRY_SECONDS)
        self._backoffs[peer] = min(2 * seconds, MAX_RETRY_SECONDS)
        return seconds

    async def stop_sending(self) -> None:
        tasks = list(self._sending.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._sending.clear()  # A task that is canceled before it starts doesn't remove itself.


async def _respond(
    response_type: Callable[..., Any], work: Coroutine[Any, Any, Any], progress: Callable[[], str]
) -> AsyncIterator[Any]:
    """Yield progress reports while `work` runs, and then the response that it returns."""
    task = asyncio.create_task(work)
    async with aclosing(reports(task, progress)) as each:
        async for report in each:
            yield response_type(progress=report)
    yield await task


def _encode(snapshot: RaftSnapshot) -> wire.SnapshotMetadata:
    return wire.SnapshotMetadata(
        last_index=snapshot.meta.last.index,
        last_term=snapshot.meta.last.term,
        membership=encode_membership(snapshot.meta.membership),
        size_bytes=snapshot.file.size_bytes,
        digest=snapshot.file.digest,
    )


def _decode(metadata: wire.SnapshotMetadata) -> RaftSnapshot:
    last = Position(metadata.last_index, metadata.last_term)
    meta = SnapshotMeta(last, decode_membership(metadata.membership))
    return RaftSnapshot(meta, Restore(metadata.digest, metadata.size_bytes))
