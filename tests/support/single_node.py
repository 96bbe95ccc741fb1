"""An in-process, single-node cluster with real storage and a real replica loop, but no network."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raftsql.engine.files.snapshot import Disk
from raftsql.raft.config import Config
from raftsql.raft.membership import Member, Membership
from raftsql.raft.messages import Envelope
from raftsql.raft.ready import RoleChange
from raftsql.replica.database import Database
from raftsql.replica.files.install import FetchedSnapshot, FileMissing
from raftsql.replica.files.stores import bootstrap_cluster, open_stores
from raftsql.replica.interface.proposals import FutureReply
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.requests import Read, Write
from raftsql.replica.transport import Release
from raftsql.sql.commands import CommandKind, Restore, Statement, decode_result, encode
from raftsql.storage.datadir import DataDir, Identity, is_data_dir
from raftsql.storage.files import Files
from raftsql_common.frames import decode_rows
from tests.support.waiting import until

WAIT_SECONDS = 20.0


class SingleNode:
    """A single node that also acts as its own transport.

    Set `fetch_result` to control what happens when the node asks its peers for a restore file.
    """

    def __init__(self, directory: Path, *, disk: Disk | None = None) -> None:
        files = Files()
        if is_data_dir(directory, files):
            datadir = DataDir.open(directory, files)
        else:
            datadir = DataDir.create(directory, files, Identity(1, 1, "solo"))
        stores = open_stores(datadir, files)
        if stores.journal.last.index == 0 and stores.machine.applied.index == 0:
            bootstrap_cluster(stores, Membership({1: Member("127.0.0.1:1", "solo")}))
        self.replica_loop = ReplicaLoop(Config(node=1, cluster=1), stores, self)
        self.database = Database(self.replica_loop)
        self.files = self
        self.releases: dict[int, Release] = {}
        if disk is not None:
            self.replica_loop.installer.disk = disk
        self.fetch_result: Path | FetchedSnapshot | None = None
        self.fetch_count = 0

    def send(self, messages: Sequence[Envelope]) -> None:
        pass

    def send_snapshot(self, peer: int) -> None:
        pass

    def role_changed(self, change: RoleChange) -> None:
        pass

    def membership_changed(self) -> None:
        pass

    async def fetch(self, restore: Restore, index: int) -> FetchedSnapshot | None:
        self.fetch_count += 1
        if isinstance(self.fetch_result, Path):
            self.upload(self.fetch_result)
            return None
        if self.fetch_result is None:
            raise FileMissing("no peer has the file")
        return self.fetch_result

    async def start(self) -> SingleNode:
        self.replica_loop.start()
        self.replica_loop.maintenance.cancel()  # Only the test writes to the log.
        await until(lambda: self.replica_loop.replica.leads)
        return self

    async def __aenter__(self) -> SingleNode:
        return await self.start()

    async def __aexit__(self, *_: object) -> None:
        await self.replica_loop.close()

    def upload(self, path: Path) -> Restore:
        """Add a file to the node's file store, as a client's upload would."""
        upload = self.replica_loop.installer.file_store.begin("test")
        upload.write(path.read_bytes())
        return upload.finish()

    async def propose(self, kind: CommandKind, body: bytes, **fields: Any) -> tuple[int, Any]:
        reply = FutureReply()
        self.replica_loop.replica.write(Write(kind, body, reply, **fields))
        self.replica_loop.wake()
        index, payload = await asyncio.wait_for(reply.future, WAIT_SECONDS)
        return index, decode_result(payload)

    async def sql(self, sql: str, *parameters: Any, **fields: Any) -> Any:
        statement = Statement(sql, list(parameters) or None)
        kind = CommandKind.VACUUM if sql == "VACUUM" else CommandKind.WRITE
        return (await self.propose(kind, encode(statement), statement=statement, **fields))[1]

    async def restore(self, restore: Restore, **fields: Any) -> tuple[int, Any]:
        return await self.propose(CommandKind.RESTORE, encode(restore), **fields)

    async def rows(self, sql: str) -> Any:
        reply = _RowsResponder()
        self.replica_loop.replica.read(Read(sql, None, reply))
        self.replica_loop.wake()
        return await asyncio.wait_for(reply.rows, WAIT_SECONDS)


class _RowsResponder(FutureReply):
    def __init__(self) -> None:
        super().__init__()
        self.rows: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def page(self, page: Any, index: int, age_ms: int) -> None:
        self.rows.set_result(decode_rows(page.rows))

    def result(self, payload: bytes, index: int) -> None:
        self.rows.set_exception(AssertionError(decode_result(payload)))

    def executing(self) -> None:
        pass

    def rejected(self, error_code: Any, message: str) -> None:
        self.rows.set_exception(AssertionError(f"{error_code.name}: {message}"))
