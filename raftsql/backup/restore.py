"""Restores a database from an uploaded file.

The leader receives the file, validates it, distributes it to the other nodes and then proposes a
restore entry. The database does not change before that proposal. A failure before the proposal
leaves only unused files, which are removed later. The leader proposes the entry only when a
majority of the voters have the file, so the file survives the loss of one disk. It also waits for
every other member that is making progress. No stage has a deadline.

A client may be unable to reach the leader, so a follower relays a restore without storing the file.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import grpc

from raftsql.auth.authenticator import CallRejected
from raftsql.cluster.file_transfer import FileTransfer
from raftsql.engine.files import restore
from raftsql.engine.files.restore import PageCheck, RestoreProblem
from raftsql.engine.files.snapshot import has_snapshot_format
from raftsql.net.dialer import Unreachable
from raftsql.raft.messages import NodeId
from raftsql.replica.database import (
    Database,
    FileStore,
    IncrementalSync,
    PartialFile,
    Preemption,
    RequestError,
    free,
)
from raftsql.sql.classify import DeterminismMode
from raftsql.sql.commands import CommandKind, Restore, encode
from raftsql.util.jobs import spawn
from raftsql.util.progress import Stalled, reports
from raftsql.util.threads import JobThread
from raftsql_common.backup_label import CHANGED_BACKUP, DigestCheck, NewerBackup
from raftsql_common.stored_types import ErrorCode
from raftsql_proto import admin_pb2
from raftsql_proto.admin_pb2_grpc import AdminStub

MAX_PART_BYTES: Final = 1 << 20

PART_SECONDS: Final = 60.0
"""Timeout for receiving the next part of the file from the client."""

REMIND_SECONDS: Final = 600.0
"""Interval at which a member is asked again to fetch the file, while others are still fetching it.
The member would otherwise delete its file as unused."""

POLL_SECONDS: Final = 0.05
"""Interval between checks that this node is still the leader, and that the members are done."""

PROGRESS_BYTES: Final = 16 << 20

_SENDING: Final = "sending the file to the other nodes"

log = logging.getLogger("raftsql.backup")


class RestoreRejected(CallRejected):
    """The restore failed, and the database is unchanged."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"nothing was restored: {reason}")


class Restores:
    """Coordinates restores on the leader, one at a time."""

    def __init__(
        self, database: Database, file_transfer: FileTransfer, mode: DeterminismMode
    ) -> None:
        self._database = database
        self._file_transfer = file_transfer
        self._mode = mode
        self._proposal: asyncio.Future[Any] | None = None
        """The proposal of the latest restore, which continues even if its client disconnects.

        No other restore may start while the proposal is pending. If both restores had the same
        file, applying the first restore would consume the file that the second restore needs.
        """
        self._thread = JobThread("restore")
        """The thread for all disk I/O. The thread runs jobs in order, so the files of one restore
        are deleted before the next restore begins."""

    async def run(self, parts: AsyncIterator[Any]) -> AsyncGenerator[admin_pb2.RestoreProgress]:
        """Restore the uploaded file, and yield progress reports. Raises CallRejected."""
        files = self._database.files
        if files.is_restoring or (self._proposal is not None and not self._proposal.done()):
            raise RestoreRejected("another restore is in progress")
        received_bytes = 0
        files.is_restoring, is_finished = True, False
        is_proposed = False  # Once a log entry may refer to the file, it must not be deleted.
        upload = RestoreUpload(files.restores, self._mode, lambda: is_finished)
        try:
            yield _progress("receiving the file", 0)  # A relaying follower waits for this.
            async for received_bytes in self._receive(parts, upload):
                yield _progress("receiving the file", received_bytes)
            yield _progress("checking the file", received_bytes)
            checking = asyncio.create_task(self._while_leading(self._check(upload)))
            async with aclosing(reports(checking, lambda: files.restores.progress)) as stages:
                async for stage in stages:
                    yield _progress(stage, received_bytes)
            restore = await checking
            yield _progress(_SENDING, received_bytes)
            sending = asyncio.create_task(self._while_leading(self._distribute(restore)))
            async with aclosing(reports(sending, self._describe_sending)) as stages:
                async for stage in stages:
                    yield _progress(stage, received_bytes)
            absent = await sending
            yield _progress("replacing the database", received_bytes)
            is_proposed = True
            index = await self._propose(restore)
            yield admin_pb2.RestoreProgress(
                stage="done",
                received_bytes=received_bytes,
                index=index,
                unreachable=[n for n, error in absent.items() if isinstance(error, Unreachable)],
                stalled=[n for n, error in absent.items() if isinstance(error, Stalled)],
            )
        except UploadRejected as error:
            yield admin_pb2.RestoreProgress(problems=error.problems, received_bytes=received_bytes)
        except RestoreRejected:
            is_proposed = False
            raise
        except OSError as error:
            raise RestoreRejected(str(error)) from error
        finally:
            files.is_restoring, is_finished = False, True
            if not is_proposed:  # The cleanup runs after the thread's current job.
                self._thread.submit(upload.abandon)

    async def _while_leading[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Wait for work, and abort if this node loses leadership. Without a majority, or with a
        disk that hangs, the work might never finish."""
        task = asyncio.create_task(work)
        try:
            while not (await asyncio.wait([task], timeout=POLL_SECONDS))[0]:
                if not self._database.group.leads:
                    raise RestoreRejected(
                        "this node is no longer the leader; check `raftsql status`"
                    )
            return task.result()
        finally:
            task.cancel()

    async def _receive(
        self, parts: AsyncIterator[Any], upload: RestoreUpload
    ) -> AsyncIterator[int]:
        """Write each part while the next part arrives, and yield the number of bytes received."""
        received = reported = 0
        writing: Future[None] = Future()
        writing.set_result(None)
        while True:
            part = await self._next(parts)
            data = part.data  # Protobuf copies the bytes on every access.
            if len(data) > MAX_PART_BYTES:
                raise RestoreRejected(
                    f"upload part too large: {len(data)} bytes (maximum {MAX_PART_BYTES})"
                )
            await asyncio.wrap_future(writing)
            if data:
                writing = self._thread.submit(upload.write, data)
                received += len(data)
            if part.last:
                await asyncio.wrap_future(writing)
                digest = await self._thread.run(upload.end)
                if part.digest and part.digest != digest:
                    raise RestoreRejected(
                        "the file was corrupted in transit (digest mismatch); upload it again"
                    )
                yield received
                return
            if received - reported >= PROGRESS_BYTES:
                reported = received
                yield reported

    async def _next(self, parts: AsyncIterator[Any]) -> Any:
        try:
            async with asyncio.timeout(PART_SECONDS):
                return await anext(parts)
        except StopAsyncIteration:
            raise RestoreRejected("the upload ended before the last part of the file") from None
        except TimeoutError:
            raise RestoreRejected(
                f"the upload timed out: no data for {PART_SECONDS:.0f} s"
            ) from None

    async def _check(self, upload: RestoreUpload) -> Restore:
        files = self._database.files
        files.restores.progress = "checking the file"
        await files.wait_for_earlier_restores(self._database.log.last_index)
        return await self._thread.run(upload.inspect)

    async def _distribute(self, restore: Restore) -> dict[NodeId, Exception]:
        """Ask every member to fetch the file. Return those that are unreachable or stalled."""
        results: dict[NodeId, Exception | None] = {}
        tasks: dict[NodeId, asyncio.Task[None]] = {}
        asking, rejected = set[NodeId](), []

        async def send(node: NodeId, address: str) -> None:
            while True:
                asking.add(node)
                try:
                    if problem := await self._file_transfer.prefetch(node, address, restore):
                        rejected.append(f"node {node}: {problem}")
                    results[node] = None
                except (Unreachable, Stalled) as error:
                    log.warning("cannot send the restore file to node %d: %s", node, error)
                    if results.get(node, error) is not None:  # It may have the file already.
                        results[node] = error
                asking.remove(node)
                await asyncio.sleep(REMIND_SECONDS)

        async def wait_for_results() -> None:
            # Members may join or leave meanwhile.
            while (members := self._file_transfer.addresses()).keys() - results.keys():
                for node in members.keys() - tasks.keys():
                    tasks[node] = spawn(send(node, members[node]))
                for node in tasks.keys() - members.keys():
                    tasks.pop(node).cancel()
                for failed in (await asyncio.wait(tasks.values(), timeout=POLL_SECONDS))[0]:
                    failed.result()
                if rejected:
                    raise RestoreRejected(f"cannot copy the file to {'; '.join(rejected)}")

        try:
            await wait_for_results()
            # A member that has failed before may be fetching the file again.
            for node in asking.intersection(self._file_transfer.member_reports):
                if results.get(node):
                    del results[node]
            await wait_for_results()
        finally:
            for task in tasks.values():
                task.cancel()
        absent = {node: error for node, error in sorted(results.items()) if error}
        voters = self._database.group.membership.voters
        holding = [node for node in voters if node not in absent]
        if len(holding) * 2 <= len(voters):
            reasons = "; ".join(
                str(error) if isinstance(error, Stalled) else f"node {node} is unreachable"
                for node, error in absent.items()
            )
            raise RestoreRejected(
                f"a majority must store the file, but only {len(holding)} of {len(voters)} voters"
                f" do: {reasons}"
            )
        return absent

    def _describe_sending(self) -> str:
        """Describe only one member, so that the text fits on a terminal's line."""
        return next(iter(self._file_transfer.describe_members()), _SENDING)

    async def _propose(self, restore: Restore) -> int:
        # A restore aborts every transaction anyway, so don't wait for the one that holds the lock.
        preemption = Preemption(0, "the database is being replaced")
        try:
            self._proposal = proposal = asyncio.ensure_future(
                self._database.propose(
                    CommandKind.RESTORE, encode(restore), 0, preemption=preemption
                )
            )
            index, _ = await asyncio.shield(proposal)
        except RequestError as error:
            if error.error_code is ErrorCode.OUTCOME_UNKNOWN:
                problem = f"the restore may or may not have been applied: {error}"
                raise CallRejected(problem, grpc.StatusCode.UNKNOWN) from error
            raise RestoreRejected(str(error)) from error
        return index


def _progress(stage: str, received_bytes: int) -> admin_pb2.RestoreProgress:
    return admin_pb2.RestoreProgress(stage=stage, received_bytes=received_bytes)


class RestoreClient(NamedTuple):
    """The client's side of a Restore call.

    `parts` yields the uploaded file, and `report` sends progress to the client.
    """

    parts: AsyncIterator[admin_pb2.RestorePart]
    report: Callable[[admin_pb2.RestoreProgress], Awaitable[None]]


class RelayingAdminStub(AdminStub):
    """The stub with which a follower forwards admin calls, including the Restore stream."""

    async def relay_restore(self, client: RestoreClient, *, metadata: Any, **_: Any) -> None:
        """Pass the client's file to the leader, and the leader's progress back to the client.

        Nothing is read from the client until the leader has accepted the restore. A failure before
        the leader accepts raises AioRpcError, and the restore can be relayed to the next leader. A
        later failure raises CallRejected. There is no timeout, because the duration depends on the
        file.
        """
        call = self.Restore(metadata=metadata)
        try:
            progress = await call.read()
            sending, problems = asyncio.create_task(_send_parts(client.parts, call)), ""
            try:
                while progress is not grpc.aio.EOF:
                    problems = "; ".join(progress.problems)
                    await client.report(progress)
                    progress = await call.read()
            except grpc.aio.AioRpcError as error:
                # If a write races with the end of the call, grpcio replaces the status with
                # INTERNAL. That is why the leader also sends a rejection as a message.
                if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.INTERNAL):
                    raise CallRejected(error.details() or "", error.code()) from error
                if problems:
                    raise CallRejected(problems) from error
                lost = "the node lost its connection to the leader"
                raise CallRejected(lost, grpc.StatusCode.UNAVAILABLE) from error
            finally:
                sending.cancel()
                await asyncio.wait([sending])  # The caller can't close `parts` during a read.
        finally:
            call.cancel()


async def _send_parts(parts: AsyncIterator[admin_pb2.RestorePart], call: Any) -> None:
    """Send the parts of the client's file to the leader.

    Errors are ignored here, because the task that reads the leader's responses reports them.
    """
    with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
        with suppress(CallRejected):  # The leader rejects a file without its last part.
            async for part in parts:
                await call.write(part)
        await call.done_writing()


class UploadRejected(Exception):
    """The uploaded file failed validation. `problems` lists the reasons."""

    def __init__(self, problems: list[RestoreProblem]) -> None:
        self.problems = [f"{problem.location}: {problem.reason}" for problem in problems]
        super().__init__("; ".join(self.problems))


class RestoreUpload:
    """A file that a client is uploading.

    All methods of this class block, and must be called from the same thread.
    """

    def __init__(
        self, file_store: FileStore, mode: DeterminismMode, expired: Callable[[], bool]
    ) -> None:
        """Prepare to receive a file into `file_store`.

        `expired` is a callback that returns whether the client has disconnected.
        """
        self._file_store = file_store
        self._mode = mode
        self._expired = expired
        self._steps = 0
        self._upload: PartialFile | None = None
        self._digest = DigestCheck()
        self._pages: PageCheck
        self._has_format = False
        self._stored: Restore | None = None
        self._has_imprecise_index = False
        self._is_rejected = False
        """Whether the file failed validation. Setting this flag stops the conversion to the
        cluster's page format."""

    def write(self, data: bytes) -> None:
        if self._upload is None:
            self._has_format = has_snapshot_format(data)
            self._upload = self._file_store.begin("incoming", durable=self._has_format)
            self._pages = PageCheck(self._upload.path)
        self._upload.write(data)
        self._digest.update(data)
        self._pages.finds_damage()  # The pages are still cached. `inspect` reports any damage.

    def end(self) -> bytes:
        """Finish writing the uploaded file, and return the file's digest."""
        if self._upload is None:
            self.write(b"")
        assert self._upload is not None, "write() creates the file"
        return self._upload.end().digest

    def inspect(self) -> Restore:
        """Validate and store the file, and return its digest and size. Raises UploadRejected."""
        assert self._upload is not None, "end() must be called first"
        # `_inspect` reports a newer format.
        with self._upload.path.open("rb") as file, suppress(NewerBackup):
            if self._digest.is_changed(file) or self._pages.finds_damage():
                raise UploadRejected([RestoreProblem("file", CHANGED_BACKUP)])
        if self._has_format:
            self._inspect(self._upload.path)
            self._stored = self._upload.finish()
        else:
            self._stored = self._rewrite(self._upload.path)
        if self._has_imprecise_index:
            self._stored = self._rebuild_indexes(self._stored)
        return self._stored

    def _rebuild_indexes(self, stored: Restore) -> Restore:
        """Replace a stored file with one whose indexes match the results of this node's build."""
        path = self._file_store.place("laid-out")
        self._file_store.take(stored, path)
        try:
            restore.rebuild_expression_indexes(path, expired=self._step)
            # The first check may have reached its maximum number of errors before it had ended.
            if problems := restore.inspect(path, mode=self._mode, expired=self._step):
                raise UploadRejected(problems)
            return self._file_store.adopt(path)
        finally:
            free(path)

    def _rewrite(self, path: Path) -> Restore:
        """Convert the file to the cluster's page format, concurrently with its integrity check."""
        conversion: list[Future[Restore]] = []
        with JobThread("lay-out") as thread:
            try:
                self._inspect(
                    path, lambda: conversion.append(thread.submit(self._copy_with_checksums, path))
                )
            except BaseException:
                self._is_rejected = True
                raise
        free(path)
        return conversion[0].result()

    def _copy_with_checksums(self, source: Path) -> Restore:
        target = self._file_store.place("laid-out")
        syncer = IncrementalSync(self._file_store.disk, target)

        def between_steps() -> bool:
            """Sync the growing output file, and return whether the conversion should stop."""
            syncer.sync_if_due()
            return self._is_rejected or self._step()

        try:
            with syncer:
                restore.copy_with_checksums(source, target, expired=between_steps)
            return self._file_store.adopt(target)
        except BaseException:
            target.unlink(missing_ok=True)
            raise

    def _step(self) -> bool:
        """Report a step of the check, whose length is unknown, and return whether to stop."""
        self._steps += 1
        self._file_store.progress = f"checking the file (step {self._steps:,})"
        return self._expired()

    def _inspect(self, path: Path, harmless: Callable[[], None] | None = None) -> None:
        problems = restore.inspect(
            path, mode=self._mode, expired=self._step, on_schema_valid=harmless
        )
        if not all(problem.is_imprecise_index for problem in problems):
            raise UploadRejected(problems)
        self._has_imprecise_index = bool(problems)

    def abandon(self) -> None:
        """Delete the uploaded file and its copies.

        Call this method only if no log entry refers to the files.
        """
        if self._upload is not None:
            self._upload.abandon()
        if self._stored is not None:
            self._file_store.drop(self._stored)
