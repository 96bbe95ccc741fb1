"""`Database.log`: read access to the Raft log, and control over its compaction."""

from contextlib import closing
from typing import NamedTuple

from raftsql.engine.lineage import Lineage, read_lineage
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.raft.interface import NodeView
from raftsql.raft.messages import Entry, Position
from raftsql.replica.files.background_jobs import BackgroundJobs
from raftsql.replica.files.compaction import LogCompaction
from raftsql.replica.files.startup import Stores
from raftsql.replica.requests import RequestError
from raftsql.sql.access import Access
from raftsql.util.clock import until
from raftsql_common.stored_types import ErrorCode


class AppliedEntries(NamedTuple):
    """Entries of the log, and the state of the database when they were read."""

    entries: list[Entry]
    applied: Position
    access: Access


class ReplicatedLog:
    """This node's copy of the Raft log."""

    def __init__(
        self, node: NodeView, stores: Stores, jobs: BackgroundJobs, compaction: LogCompaction
    ) -> None:
        self._node = node
        self._stores = stores
        self._jobs = jobs
        self._compaction = compaction

    @property
    def base_index(self) -> int:
        """The index of the last compacted entry."""
        return self._node.log.base.index

    @property
    def applied(self) -> Position:
        log = self._node.log
        return log.position(log.applied)

    @property
    def committed_index(self) -> int:
        return self._node.log.committed

    @property
    def last_index(self) -> int:
        return self._node.log.last.index

    async def wait_until_applied(self, index: int, seconds: float) -> bool:
        """Return whether the entry at `index` is applied within `seconds`.

        On a node that is waiting for a repair, return without waiting.
        """
        node = self._node
        await until(lambda: node.log.applied >= index or node.is_stuck, seconds)
        return node.log.applied >= index

    def read_applied(self, after: int, max_bytes: int) -> AppliedEntries:
        """Read applied entries that follow index `after`. This method must run in a thread.

        Raises:
            EntriesCompacted: The log no longer has the first of these entries.
            JobCancelled: The database is being replaced.
        """
        stores = self._stores
        with (
            self._jobs.run(),
            closing(open_connection(stores.database, ConnectionKind.SERVICE)) as reader,
        ):
            applied, _ = system_tables.position(reader)
            access = system_tables.access(reader)
        has_entries = applied.index > after
        entries = stores.journal.read(after + 1, applied.index, max_bytes) if has_entries else []
        return AppliedEntries(entries, applied, access)

    def read_lineage(self) -> tuple[Lineage, Position, int]:
        """Return the timelines up to the applied entry, that entry, and the log's clock at it.

        This method must run in a thread. Raises JobCancelled if the database is being replaced.
        """
        path = self._stores.database
        with self._jobs.run(), closing(open_connection(path, ConnectionKind.SERVICE)) as reader:
            reader.execute("BEGIN")
            return read_lineage(reader), *system_tables.position(reader)

    def retain_after(self, index: int | None) -> None:
        """Keep the entries after `index` while the log's size allows. None releases them."""
        self._compaction.archived = index

    async def compact(self) -> Position:
        """Compact the log now, and return the position up to which the database is durable.

        Raises RequestError.
        """
        compacting = self._compaction.compact()
        if compacting is None:
            raise RequestError(ErrorCode.OVERLOADED, "log compaction is already in progress")
        copied = await compacting
        if copied is None:
            raise RequestError(
                ErrorCode.OVERLOADED,
                "cannot compact the log while the database is locked or being replaced, or memory"
                " is short; try again later",
            )
        return copied.durable
