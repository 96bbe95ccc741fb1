"""Performs the I/O for the actions that `Repair` chooses."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, assert_never

from raftsql.raft.messages import NodeId
from raftsql.replica.background_jobs import NoChecksum
from raftsql.replica.executor import SerialExecutor
from raftsql.replica.install import (
    COMMIT_PAUSE_SECONDS,
    DatabaseInstaller,
    FetchedSnapshot,
    FileMissing,
)
from raftsql.replica.repair import (
    Action,
    ComputeChecksum,
    Fault,
    Fetch,
    Outvoted,
    Reopen,
    Repair,
    Report,
    StuckReader,
    Wait,
)
from raftsql.replica.replica import Replica
from raftsql.replica.stores import Stores
from raftsql.replica.transport import Transport

log = logging.getLogger("raftsql.replica")

COMMITTED_SECONDS: Final = 30.0
"""Maximum time in seconds to wait until the commit index reaches a snapshot's last entry."""


class RepairRunner:
    """Runs a node's repairs, one at a time, in a background task."""

    def __init__(
        self,
        repair: Repair,
        replica: Replica,
        stores: Stores,
        database: SerialExecutor,
        installer: DatabaseInstaller,
        transport: Transport,
        *,
        wake: Callable[[], None],
    ) -> None:
        self._repair = repair
        self._replica = replica
        self._now_ms = replica.io.now_ms
        self._stores = stores
        self._database = database
        self._installer = installer
        self._transport = transport
        self._wake = wake
        self._task: asyncio.Task[None] | None = None

    def handle_error(self, error: BaseException) -> bool:
        """Start a repair after a state machine error. Return False if no repair can help."""
        return self._begin(self._repair.fault_of_error(error), error)

    def handle_report(self, report: Report) -> bool:
        """Start a repair if this node differs from the majority. Return whether one started."""
        return self._begin(self._repair.handle_report(report))

    def evict_readers(self) -> None:
        """Reopen the database, so that no other process has a read snapshot."""
        if not self._replica.suspended:
            self._begin(StuckReader())

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _begin(self, fault: Fault | None, error: BaseException | None = None) -> bool:
        if fault is None:
            return False
        if self._stores.shared is not None:
            self._stores.shared.database_closing()
        self._database.cancel()
        self._installer.cancel_restore()
        if isinstance(fault, Outvoted):
            self._installer.jobs.cancel()  # No backup or snapshot may be made of corrupt data.
        self._repair.begin(fault, self._now_ms())
        log.error("%s", self._repair.reason, exc_info=error)
        self._task = asyncio.create_task(self._run())
        self._wake()
        return True

    async def _run(self) -> None:
        faulty, action = self._stores.machine, None
        try:
            await self._close_database()
            while self._stores.machine is faulty:
                if self._replica.leads:
                    await self._transport.hand_over()
                action = await self._next_action()
                try:
                    await self._perform(action)
                except FileMissing as missing:
                    await self._perform(self._repair.wait_for(str(missing)))
        except Exception as error:
            self._replica.io.fail(error)
            return
        self._repair.finish(self._now_ms(), was_replaced=not isinstance(action, Reopen))
        self._wake()

    async def _close_database(self) -> None:
        """Interrupt the running database job, discard its result, and close the database file."""
        self._stores.machine.interrupt()
        await self._database.restart()
        if self._replica.node.installing is not None:
            self._replica.node.install_failed()  # That job was dropped too. The leader retries.
        self._stores.machine.close()
        self._stores.readers.close()

    async def _next_action(self) -> Action:
        files = self._transport.files
        index, nodes = self._repair.poll()
        responses = await asyncio.gather(*(files.repair_status(node, index) for node in nodes))
        statuses = [status for status in responses if status is not None]
        action = self._repair.next_action(statuses, self._now_ms())
        for report in self._repair.take_reports():
            for node in report.differing:
                files.report_later(node, report)
        return action

    async def _perform(self, action: Action) -> None:
        """Perform a repair action. Raise `FileMissing` if the action must be retried later."""
        match action:
            case Wait():
                await asyncio.sleep(action.ms / 1000)
            case ComputeChecksum():
                self._repair.checksum_computed(await self._checksum())
            case Fetch():
                await self._fetch(action.nodes, action.index)
            case Reopen():
                await self._database.run(partial(self._reopen, action))
            case _:
                assert_never(action)

    async def _checksum(self) -> bytes:
        checksums, index = self._installer.checksums, self._stores.machine.applied.index
        await self._database.run(partial(checksums.begin, self._stores.database, index))
        try:
            return (await checksums.of(index)).total
        except NoChecksum as error:
            if checksums.corruption is not None:
                raise checksums.corruption from error
            raise FileMissing(f"cannot compute the database's checksum: {error}") from error

    def _reopen(self, action: Reopen) -> None:
        if not self._stores.machine.is_stopped:
            return  # A snapshot from the leader was installed first.
        self._installer.reopen_database(evicts_readers=action.evicts_readers)
        if action.outvoted is not None:
            self._stores.machine.record_outvoted(action.outvoted)

    async def _fetch(self, nodes: Sequence[NodeId], index: int) -> None:
        problems = []
        for node in nodes:
            try:
                snapshot = await self._transport.files.snapshot(node, index)
            except FileMissing as missing:
                problems.append(str(missing))
                continue
            await self._wait_until_committed(snapshot.last.index)
            if await self._database.run(partial(self._install, snapshot)):
                return
            problems.append(f"the snapshot of node {node} is older than this node's database")
        raise FileMissing("; ".join(problems) or "no other node to copy the database from")

    async def _wait_until_committed(self, index: int) -> None:
        raft_log, give_up_ms = self._replica.node.log, self._now_ms() + COMMITTED_SECONDS * 1000
        while raft_log.committed < index and self._stores.machine.is_stopped:
            if self._now_ms() > give_up_ms:
                raise FileMissing(f"this node has not learned that entry {index} is committed")
            await asyncio.sleep(COMMIT_PAUSE_SECONDS)

    def _install(self, snapshot: FetchedSnapshot) -> bool:
        """Install the snapshot, unless a snapshot from the leader was installed first.

        Return False if the snapshot is older than the database.
        """
        machine = self._stores.machine
        is_recent = machine.applied.index <= snapshot.last.index
        if machine.is_stopped and is_recent:
            self._installer.replace_database(snapshot.path, snapshot.last)
        else:
            snapshot.path.unlink(missing_ok=True)
        return is_recent or not machine.is_stopped
