"""`SqlSession`, the only way in which gRPC, HTTP and the console run SQL."""

# ruff: noqa: ASYNC109 - the driver and the node enforce `timeout`, and report the outcome

from collections.abc import Callable, Sequence
from functools import partial
from typing import Self

from raftsql.limits.quota import CONNECTION_BYTES, Quota
from raftsql.session.loopback import LoopbackCluster
from raftsql.session.sql.errors import SqlSessionError
from raftsql.session.sql.limits import MAX_STORED_STATEMENTS, MemoryCharge
from raftsql.session.sql.results import Rows, RowStream, SqlResult, Summary
from raftsql.session.sql.statements import Parser, prepare
from raftsql_common.stored_types import Parameters
from raftsql_driver import embedded
from raftsql_driver.connection.aio import AsyncConnection, AsyncWatch
from raftsql_driver.conninfo import ConsistencyLevel
from raftsql_driver.embedded import Counters, Prepared


class StoredSql:
    """SQL that a client has stored under numbers of its choice, to avoid sending it again."""

    def __init__(self, memory: MemoryCharge) -> None:
        self._memory = memory
        self._texts: dict[int, str] = {}

    def __len__(self) -> int:
        return len(self._texts)

    def get(self, number: int) -> str | None:
        return self._texts.get(number)

    def add(self, number: int, sql: str) -> bool:
        """Store `sql`. Return False if there are too many statements. Raises SqlSessionError."""
        if len(self._texts) >= MAX_STORED_STATEMENTS and number not in self._texts:
            return False
        self._memory.add(_memory_of(sql))
        self.discard(number)
        self._texts[number] = sql
        return True

    def discard(self, number: int) -> None:
        self._memory.force(-_memory_of(self._texts.pop(number, "")))


def _memory_of(text: str) -> int:
    return len(text) if text.isascii() else 4 * len(text)


class SqlSession:
    """One client's connection to the database: its transaction, settings and counters.

    Statements run in autocommit mode until the client runs BEGIN. Every method raises only the
    driver's `Error`, which `errors.category_of` classifies. Canceling a call cancels its statement.
    """

    def __init__(
        self, cluster: LoopbackCluster, parser: Parser, quota: Quota, *, owns_cluster: bool
    ) -> None:
        self._memory = MemoryCharge(quota)
        self._memory.add(CONNECTION_BYTES)
        self.parser = parser
        self.stored_sql = StoredSql(self._memory)
        self.may_have_written = False
        """Set when a statement other than a plain read starts. The caller may reset it."""
        self._cluster = cluster
        self._owns_cluster = owns_cluster
        self._connection = cluster.connection()
        self._quota = quota

    async def prepare(self, sql: str, parameters: Parameters = None) -> Prepared:
        """Classify and encode exactly one statement."""
        size = len(sql) + len(parameters or ())
        return await self.parser.run(size, partial(prepare, sql, parameters))

    async def stream(
        self,
        statement: Prepared,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> RowStream:
        """Run a statement, and return a result of any size. The caller must close the result."""
        self.may_have_written |= not statement.traits.reads
        cursor = await embedded.execute(self._connection, statement, consistency, timeout)
        rows = RowStream(cursor, statement.traits, self._quota)
        try:
            rows.hold(0)
        except SqlSessionError:
            await rows.close()
            raise
        return rows

    async def execute(
        self,
        statement: Prepared,
        encode: Callable[[Rows], bytes],
        memory: MemoryCharge,
        consistency: ConsistencyLevel | None = None,
    ) -> SqlResult:
        """Run a statement, and return its complete result, which is charged to `memory`."""
        return await (await self.stream(statement, consistency)).collect(encode, memory)

    async def execute_transaction(
        self, statements: Sequence[Prepared], encode: Callable[[Rows], bytes], memory: MemoryCharge
    ) -> list[SqlResult]:
        """Run statements as one transaction, and retry it after a conflict or a failover."""

        async def attempt(connection: AsyncConnection) -> list[SqlResult]:
            async with connection.pipeline():
                cursors = [await embedded.execute(connection, item) for item in statements]
            return [
                await RowStream(cursor, item.traits, self._quota).collect(encode, memory)
                for cursor, item in zip(cursors, statements, strict=True)
            ]

        self.may_have_written = True
        return await self._connection.run_transaction(attempt)

    async def run(self, sql: str, parameters: Parameters = None) -> Summary:
        """Run a statement, and discard its rows."""
        async with await self.stream(await self.prepare(sql, parameters)) as rows:
            return rows.summary

    async def read(
        self,
        sql: str,
        parameters: Parameters = None,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> Rows:
        """Return all rows of a query whose result is known to be small."""
        statement = await self.prepare(sql, parameters)
        rows = Rows()
        async with await self.stream(statement, consistency, timeout) as result:
            while chunk := await result.fetch(list):
                rows += chunk
        return rows

    def watch(
        self, *tables: str, since: str | None = None, columns: list[str] | None = None
    ) -> AsyncWatch:
        """Return an async iterator over the committed changes to tables."""
        return self._connection.watch(*tables, since=since, columns=columns)

    async def close(self) -> None:
        """Roll back the open transaction and close the session. Closing twice has no effect."""
        try:
            await self._connection.close()
        finally:
            self._memory.release()
            if self._owns_cluster:
                self._owns_cluster = False
                await self._cluster.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # The session's state.

    def configure(
        self, *, timeout: float | None = None, max_staleness: float = 0.0, bookmark: str = ""
    ) -> None:
        """Set the timeout of each call and the staleness limit in seconds, and advance the
        bookmark."""
        if timeout is not None:
            self._connection.timeout = timeout
        self._connection.max_staleness = max_staleness
        if bookmark:
            self._connection.bookmark = bookmark

    def forget_conflict(self) -> None:
        """Don't treat the next transaction as a retry, which would take the write lock first."""
        embedded.forget_conflict(self._connection)

    @property
    def bookmark(self) -> str:
        return self._connection.bookmark

    @property
    def counters(self) -> Counters:
        return embedded.counters(self._connection)

    @counters.setter
    def counters(self, counters: Counters) -> None:
        embedded.restore_counters(self._connection, counters)

    @property
    def in_transaction(self) -> bool:
        return self._connection.in_transaction

    @property
    def transaction_lost(self) -> bool:
        """Whether the cluster has rolled back the open transaction."""
        return self._connection.transaction_lost

    @property
    def has_state(self) -> bool:
        """Whether closing the session would lose a transaction, stored SQL or a setting."""
        has_settings = embedded.has_custom_settings(self._connection)
        return self.in_transaction or has_settings or bool(self.stored_sql)
