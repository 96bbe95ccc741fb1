"""Online backups, and the comparison of all replicas (`raftsql verify`).

A backup copies this node's database in steps while writes continue, and then streams the copy to
the client. The copy is unlinked before streaming starts, so a crash leaves no file behind. The
client is responsible for compression and for conversion to SQL.

To verify the cluster, the leader proposes an entry at which every node computes a checksum of its
database. The report lists the nodes that differ from the majority and those that did not respond.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, closing
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

import apsw
from blake3 import blake3
from msgspec.structs import replace

from raftsql.auth.authenticator import CallRejected
from raftsql.cluster.file_transfer import MAX_CHUNK_BYTES, FileTransfer
from raftsql.cluster.repair import member_statuses
from raftsql.engine.errors import DatabaseCorrupted
from raftsql.engine.files.backup import remove_internals
from raftsql.engine.files.checksum import Checksum, compare
from raftsql.engine.files.snapshot import open_immutable
from raftsql.engine.sqlite import system_tables
from raftsql.net.dialer import Unreachable
from raftsql.raft.messages import NodeId
from raftsql.replica.database import (
    Comparison,
    CorruptionFound,
    Database,
    JobCancelled,
    NoChecksum,
    RequestError,
    shrink,
)
from raftsql.sql.commands import TABLES_ONLY, CommandKind
from raftsql.util.clock import format_time
from raftsql.util.threads import JobThread
from raftsql_common.backup_label import DIGEST_BYTES, BackupOrigin, begin_label
from raftsql_proto import admin_pb2

MAX_BACKUPS: Final = 2
"""Maximum number of concurrent backups on a node. Each backup needs disk space for a copy of the
database."""

STALL_SECONDS: Final = 60.0
"""Maximum time for a client to accept one part of a backup."""

CATCH_UP_SECONDS: Final = 10.0
"""Maximum time for this node to catch up with the leader before a backup."""

PROGRESS_SECONDS: Final = 0.5
"""Interval between progress reports while the database is being copied."""

VERIFY_SECONDS: Final = 600.0

STOP_SECONDS: Final = 0.5
"""Delay before a leader acts on corruption or divergence in its own database. The delay gives the
leader time to send the verification report."""

log = logging.getLogger("raftsql.backup")


class BackupError(CallRejected):
    """The backup could not be created."""


class Backups:
    """Creates the backups of one node, and limits how many run concurrently."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._running: set[_Job] = set()
        self._number = 0
        for leftover in database.files.directory.glob("backup-*.copy"):
            leftover.unlink(missing_ok=True)

    async def stream(
        self, origin: BackupOrigin, *, stale: bool
    ) -> AsyncIterator[admin_pb2.BackupPart]:
        """Copy the database, label the copy with `origin`, and yield it in parts.

        Closing the iterator cancels the backup. So does a client that stops reading, because it
        would otherwise keep other backups from starting. Raises BackupError.
        """
        loop = asyncio.get_running_loop()
        async with self._job(stale=stale) as job, aclosing(self._parts(job, origin)) as parts:
            async for part in parts:
                timer = loop.call_later(STALL_SECONDS, self._end, job)
                try:
                    yield part
                finally:
                    timer.cancel()
                if job not in self._running:
                    raise BackupError(
                        f"the backup was canceled, because the client read nothing for"
                        f" {STALL_SECONDS:g} s"
                    )

    async def _parts(self, job: _Job, origin: BackupOrigin) -> AsyncGenerator[admin_pb2.BackupPart]:
        copying = asyncio.create_task(job.thread.run(lambda: job.open_copy(origin)))
        try:
            while not (await asyncio.wait([copying], timeout=PROGRESS_SECONDS))[0]:
                yield admin_pb2.BackupPart(copied_percent=job.percent)
        finally:
            copying.cancel()
        file, size = copying.result()
        digest = blake3()

        def read() -> bytes:
            data = file.read(MAX_CHUNK_BYTES)
            digest.update(data)
            return data

        while data := await job.thread.run(read):
            yield admin_pb2.BackupPart(data=data, size_bytes=size)
        end_of_label = digest.digest()
        digest.update(end_of_label)
        yield admin_pb2.BackupPart(data=end_of_label, size_bytes=size)
        yield admin_pb2.BackupPart(
            index=job.last_index,
            size_bytes=size,
            digest=digest.digest(),
            node_id=self._database.group.node_id,
        )

    @asynccontextmanager
    async def temporary_copy(self) -> AsyncIterator[tuple[Path, int]]:
        """Copy the database, including raftsql's internal tables, and yield the copy's path and
        last log index. The file is deleted afterwards. Raises BackupError."""
        async with self._job(stale=False) as job:
            await job.thread.run(job.copy)
            yield job.target, job.last_index

    @asynccontextmanager
    async def _job(self, *, stale: bool) -> AsyncIterator[_Job]:
        if len(self._running) >= MAX_BACKUPS:
            raise BackupError(
                f"too many backups in progress on this node (maximum {MAX_BACKUPS}); try again "
                "later"
            )
        self._number += 1
        job = _Job(self._database, self._number)
        self._running.add(job)
        try:
            if not stale:
                await self._database.catch_up(CATCH_UP_SECONDS)
            yield job
        except DatabaseCorrupted as error:
            self._database.repair.report_corruption(error)
            raise BackupError(str(error)) from error
        except (JobCancelled, RequestError, apsw.Error, OSError) as error:
            raise BackupError(str(error)) from error
        finally:
            self._end(job)

    def _end(self, job: _Job) -> None:
        if job in self._running:
            self._running.remove(job)
            job.close()


class _Job:
    """A backup in progress. A dedicated thread performs the backup's disk I/O in order."""

    def __init__(self, database: Database, number: int) -> None:
        self._database = database
        self.target = database.files.directory / f"backup-{number}.copy"
        self.last_index = 0
        self.thread = JobThread("backup")
        self.percent = 0
        self._is_closed = False
        self._file: IO[bytes] | None = None

    def copy(self) -> None:
        self.last_index = self._database.files.copy(self.target, self._on_progress)

    def _on_progress(self, percent: int) -> None:
        self.percent = percent
        if self._is_closed:
            raise JobCancelled("the client canceled the backup")

    def open_copy(self, origin: BackupOrigin) -> tuple[IO[bytes], int]:
        """Copy the database without internal tables. Return the open, unlinked file, and the
        size that it will have with its digest."""
        self.copy()
        with closing(open_immutable(self.target)) as connection:
            # The current time would misdate the copy of a node that has fallen behind.
            _, clock_ms = system_tables.position(connection)
        remove_internals(self.target)
        begin_label(self.target, replace(origin, time=format_time(clock_ms) if clock_ms else ""))
        self._file = self.target.open("r+b")
        size = self.target.stat().st_size + DIGEST_BYTES
        self.target.unlink()
        return self._file, size

    def _clean_up(self) -> None:
        if self._file is not None:
            with self._file:
                shrink(self._file)
        self.target.unlink(missing_ok=True)

    def close(self) -> None:
        """Close and delete the copy once the thread has finished its current job."""
        self._is_closed = True
        self.thread.submit(self._clean_up)
        self.thread.shutdown(wait=False)


# Verification.


class NodeChecksum(NamedTuple):
    """The checksum of one node's database, or the reason why the checksum is unavailable."""

    node: NodeId
    address: str
    checksum: Checksum | None
    problem: str = ""
    corrupted: bool = False
    """Whether the node found corruption in its database."""


async def verify(
    database: Database, file_transfer: FileTransfer, seconds: float, body: bytes
) -> dict[str, Any]:
    """Compare the checksums of all members at one log index, and return the report. Raises
    RequestError if this node is not the leader."""
    index, _ = await database.propose(CommandKind.VERIFY, body, seconds)
    membership = database.group.membership

    async def checksum_from(node: NodeId, address: str) -> NodeChecksum:
        is_local = node == database.group.node_id
        try:
            async with asyncio.timeout(seconds):
                if is_local:
                    return NodeChecksum(node, address, await database.repair.checksum(index))
                checksum = await file_transfer.checksum(node, address, index, seconds)
                return NodeChecksum(node, address, checksum)
        except (NoChecksum, Unreachable) as error:
            corrupted = isinstance(error, CorruptionFound)
            return NodeChecksum(node, address, None, str(error) or "no response", corrupted)
        except TimeoutError:
            return NodeChecksum(node, address, None, f"no response within {seconds:.0f} s")

    checksums = await asyncio.gather(
        *(checksum_from(n, m.address) for n, m in sorted(membership.members.items()))
    )
    # Ask last, because a node may have installed a snapshot meanwhile.
    statuses = await member_statuses(database, file_transfer)
    copies = [node for node, status in statuses.items() if status is None or status.is_copy]
    report = comparison_report(
        checksums, voters=membership.voters, leader=database.group.node_id, copies=copies
    )
    if report["differences"]:
        log.error("replicas have diverged at log index %d: %s", index, report["differences"])
    result = repair_report(index, checksums, report)
    report["repaired"] = [] if result is None else result.differing
    if result is not None:
        if body == TABLES_ONLY:  # The indexes of a copy remain unconfirmed.
            result = result._replace(majority=[n for n in result.majority if n not in copies])
        _send_report(database, file_transfer, membership.members, result)
    for member in checksums:
        if member.corrupted:
            log.error("node %d is corrupted: %s", member.node, member.problem)
        elif member.problem:
            log.warning("node %d was not verified: %s", member.node, member.problem)
    if database.repair.corruption is not None:
        asyncio.get_running_loop().call_later(
            STOP_SECONDS, database.repair.report_corruption, database.repair.corruption
        )
    return {"index": index, **report}


def repair_report(
    index: int, checksums: Sequence[NodeChecksum], comparison: Mapping[str, Any]
) -> Comparison | None:
    """Return what the members must learn from a comparison, or None if there is no majority."""
    if not comparison["majority"]:
        return None
    diverged = {node for table in comparison["differences"] for node in table["nodes"]}
    differing = sorted({*diverged, *comparison["corrupted"]})
    compared = [member.node for member in checksums if member.checksum is not None]
    return Comparison(index, [node for node in compared if node not in differing], differing)


def _send_report(
    database: Database,
    file_transfer: FileTransfer,
    members: Collection[NodeId],
    report: Comparison,
) -> None:
    """Send `report` to all members, which starts a repair on those that differ.

    The other members need the report too. One of them may be the next leader, which verifies
    again after a repair. The leader's own repair is delayed, so that it can respond first.
    """
    for node in members:
        if node == database.group.node_id:
            handle = database.repair.report_comparison
            asyncio.get_running_loop().call_later(STOP_SECONDS, handle, report)
        else:
            file_transfer.report_later(node, report)


def comparison_report(
    checksums: list[NodeChecksum],
    *,
    voters: Collection[NodeId],
    leader: NodeId,
    copies: Collection[NodeId] = (),
) -> dict[str, Any]:
    """Return the report for `raftsql verify`. Learners are compared, but don't count toward the
    majority. Neither do `copies`, unless all agree, and only corrupted voters are missing."""
    known = {member.node: member.checksum for member in checksums if member.checksum is not None}
    corrupted = [member.node for member in checksums if member.corrupted]
    has_heard_all = {*known, *corrupted} >= {*voters}  # An unreadable file contradicts no copy.
    is_unanimous = has_heard_all and len({each.total for each in known.values()}) == 1
    witnesses = [node for node in known if node in voters and (is_unanimous or node not in copies)]
    counts = Counter(known[node].total for node in witnesses)
    # The reference is the checksum with the most votes. The leader breaks a tie.
    order = sorted(known, key=lambda node: (-counts[known[node].total], node != leader))
    reference = known[order[0]] if order else None
    differences: dict[str | None, dict[str, Any]] = {}
    for node in order:
        mismatch = compare(known[order[0]], known[node])
        for table in [*([None] if mismatch.schema else []), *mismatch.tables]:
            difference = differences.setdefault(table, {"table": table, "nodes": []})
            difference["nodes"].append(node)
    return {
        "equal": not differences and not corrupted,
        "complete": len(known) == len(checksums),
        "majority": reference is not None and counts[reference.total] * 2 > len(voters),
        "differences": list(differences.values()),
        "corrupted": corrupted,
        "copies": [node for node in known if node in copies],
        "nodes": [
            {
                "node_id": member.node,
                "address": member.address,
                "checksum": member.checksum.total.hex() if member.checksum else None,
                "problem": member.problem or None,
            }
            for member in checksums
        ],
        "schema": reference.schema.hex() if reference else None,
        "tables": {
            name: {"rows": table.rows, "digest": table.digest.hex()}
            for name, table in sorted(reference.tables.items() if reference else ())
        },
    }
