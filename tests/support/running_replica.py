"""Runs a single-node cluster with a real event loop, real threads and real files."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from raftsql.engine.queries.reader import RowPage
from raftsql.raft.config import RaftConfig
from raftsql.raft.membership import Member, Membership
from raftsql.replica.database import Database
from raftsql.replica.files.compaction import LogLimits
from raftsql.replica.files.install import FetchedSnapshot, FileMissing
from raftsql.replica.files.startup import Stores, bootstrap_cluster, open_stores
from raftsql.replica.interface.proposals import FutureReply
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.requests import Read, RequestError, Write
from raftsql.replica.transport import SoftwareRelease
from raftsql.sql.commands import CommandKind, Restore, encode
from raftsql.storage.datadir import DataDir, Identity, is_data_dir
from raftsql.storage.files import Files
from raftsql_common.frames import decode_rows
from raftsql_common.request_options import Consistency, StatementOptions
from raftsql_common.stored_types import Done, ErrorCode, Failed, Statement, decode_result
from tests.support.waiting import until

CLUSTER_ID = 7

TIMEOUT_SECONDS = 20.0


class FutureResponder:
    """A `Reply` that resolves a future."""

    def __init__(self) -> None:
        self.future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.index = 0
        """The log index reported with the latest page of rows.

        A real client would use this index as its bookmark.
        """

    def result(self, payload: bytes, index: int) -> None:
        self.future.set_result(decode_result(payload))

    def page(self, page: RowPage, index: int, age_ms: int) -> None:
        self.index = index
        self.future.set_result(page)

    def executing(self) -> None:
        pass

    def rejected(self, error_code: ErrorCode, message: str) -> None:
        self.future.set_exception(RequestError(error_code, message))


class Transport:
    """A transport that reaches no peer."""

    def __init__(self) -> None:
        self.releases: dict[int, SoftwareRelease] = {}
        self.files = self

    def send(self, messages: Any) -> None:
        pass

    def send_snapshot(self, peer: int) -> None:
        pass

    async def fetch(self, restore: Restore, index: int) -> FetchedSnapshot | None:
        raise FileMissing("no peer has the file")

    def role_changed(self, change: Any) -> None:
        pass

    def membership_changed(self) -> None:
        pass


class RunningReplica:
    """A running node, with methods to submit reads and writes."""

    def __init__(self, replica_loop: ReplicaLoop) -> None:
        self.replica_loop = replica_loop
        self.database = Database(replica_loop)

    async def write(self, sql: str, *parameters: Any) -> Done:
        """Execute a write that must succeed, and return its result."""
        result = await self.attempt(sql, *parameters)
        assert isinstance(result, Done), f"the write failed: {result}"
        return result

    async def attempt(self, sql: str, *parameters: Any, **fields: Any) -> Done | Failed:
        """Execute a write that may fail, and return its result."""
        fields.setdefault("statement", None)  # Only the writer thread decodes a body.
        result: Done | Failed = await self.sql(sql, *parameters, **fields)
        return result

    async def sql(self, sql: str, *parameters: Any, **fields: Any) -> Any:
        """Like `attempt`, but let a simple statement run on the event loop, as a client's does."""
        statement = Statement(sql, list(parameters) or None)
        fields.setdefault("statement", statement)
        kind = CommandKind.VACUUM if sql == "VACUUM" else CommandKind.WRITE
        _, result = await self.propose(kind, encode(statement), **fields)
        return result

    async def propose(self, kind: CommandKind, body: bytes, **fields: Any) -> tuple[int, Any]:
        """Wait until a command is applied, and return its log index and its result."""
        reply = FutureReply()
        self.replica_loop.replica.write(Write(kind, body, reply, **fields))
        self.replica_loop.wake()
        index, payload = await asyncio.wait_for(reply.future, TIMEOUT_SECONDS)
        return index, decode_result(payload)

    def upload(self, path: Path) -> Restore:
        """Add a file to the node's file store, as a client's upload would."""
        upload = self.replica_loop.installer.file_store.begin("test")
        upload.write(path.read_bytes())
        return upload.finish()

    async def restore(self, restore: Restore, **fields: Any) -> tuple[int, Any]:
        return await self.propose(CommandKind.RESTORE, encode(restore), **fields)

    def ask(self, sql: str, **fields: Any) -> tuple[Read, asyncio.Future[Any]]:
        """Start a read. Return the read and a future for its result."""
        reply = FutureResponder()
        fields.setdefault("options", StatementOptions(consistency=Consistency.STALE))
        read = Read(sql, fields.pop("parameters", None), reply, **fields)
        self.replica_loop.replica.read(read)
        self.replica_loop.replica.reads.begin()
        self.replica_loop.wake()
        return read, reply.future

    async def page(self, sql: str, **fields: Any) -> RowPage:
        """Run a query, and return the first page of its result."""
        _, future = self.ask(sql, **fields)
        page = await asyncio.wait_for(future, TIMEOUT_SECONDS)
        assert isinstance(page, RowPage), f"the query failed: {page}"
        return page

    async def rows(self, sql: str, **fields: Any) -> list[Any]:
        """Run a query, and return the rows of its first page."""
        return decode_rows((await self.page(sql, **fields)).rows)

    async def current_rows(self, sql: str) -> list[Any]:
        """Like `rows`, but first wait until every committed entry is applied."""
        return await self.rows(sql, options=StatementOptions(consistency=Consistency.LINEARIZABLE))

    async def until_leads(self) -> None:
        """Wait until the node is the leader and has applied its first entry."""
        replica_loop = self.replica_loop
        await until(lambda: replica_loop.replica.leads and replica_loop.node.log.applied >= 2)


def opened(directory: Path) -> Stores:
    """Open a node's stores, bootstrapping a single-node cluster if the directory is new."""
    files = Files()
    if is_data_dir(directory, files):
        return open_stores(DataDir.open(directory, files), files)
    stores = open_stores(DataDir.create(directory, files, Identity(CLUSTER_ID, 1, "d1")), files)
    bootstrap_cluster(stores, Membership({1: Member("n1:1", "d1")}))
    return stores


@asynccontextmanager
async def running(
    directory: Path, limits: LogLimits | None = None, *, maintenance: bool = True
) -> AsyncIterator[RunningReplica]:
    """Start a single-node cluster, and wait until the node is the leader.

    Stop the node when the block exits. Without `maintenance`, only the test writes to the log.
    """
    replica_loop = ReplicaLoop(
        RaftConfig(node=1, cluster=CLUSTER_ID), opened(directory), Transport()
    )
    replica_loop.log_compaction.limits = limits or LogLimits()
    replica_loop.start()
    if not maintenance:
        replica_loop.maintenance.cancel()
    single_node = RunningReplica(replica_loop)
    try:
        await single_node.until_leads()
        yield single_node
    finally:
        await replica_loop.close()
