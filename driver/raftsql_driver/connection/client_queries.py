"""Runs the queries that need a Python callback or the program's time zone, and rejects such writes.

No client code runs on a node, so the data comes to the client (`local.copy`). The driver fetches
it with ordinary queries. The user's permissions, the consistency level and an open transaction
therefore apply as they would to the query itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import Any, Final

from raftsql_common.frames import Column, Page, Settings
from raftsql_driver import errors
from raftsql_driver.callbacks import Definition, Need, has_time_zone_modifier
from raftsql_driver.connection.cursor_base import RemainingRows, decode_rows
from raftsql_driver.failover import retries
from raftsql_driver.failover.retries import StatementResult
from raftsql_driver.local.requirement import require_apsw
from raftsql_driver.sql import conversion
from raftsql_driver.sql.statements import StatementTraits, statement_traits
from raftsql_driver.state import NO_OVERRIDES, ConnectionState, Overrides, rejection
from raftsql_driver.steps import Compute, Send, Steps, Wait
from raftsql_driver.transactions.control import TransactionControl
from raftsql_driver.transactions.remote import RemoteTransaction

_SCHEMA_SQL: Final = """SELECT type, name, tbl_name, sql FROM sqlite_schema
    WHERE type IN ('table', 'view', 'index', 'trigger') AND sql IS NOT NULL"""

_SCHEMA: Final = conversion.pack(_SCHEMA_SQL, None)

_SCHEMA_VERSION: Final = conversion.pack("PRAGMA schema_version", None)

_QUERY: Final = statement_traits(_SCHEMA_SQL)


class ClientQueries:
    """Handles a connection's statements that use a client feature. See `callbacks`."""

    def __init__(self, state: ConnectionState, transactions: TransactionControl) -> None:
        self._state = state
        self._transactions = transactions
        self._checked_in: RemoteTransaction | None = None
        """The transaction that was open during the last `check_schema`, if any."""

    def check_schema(self, deadline: float, overrides: Overrides = NO_OVERRIDES) -> Steps[None]:
        """Find out whether another client has changed the schema, which may now use an override.

        A pipeline's batch and an open transaction are checked only once.
        """
        current = self._transactions.current
        if self._transactions.queue or (current is not None and current is self._checked_in):
            return
        ((version,),) = yield from self._read_aside(_SCHEMA_VERSION, deadline, overrides)
        self._state.features.note_schema_version(version)
        self._checked_in = current if current is not None and current.open else None

    def ask_schema_version(self, deadline: float, overrides: Overrides) -> Steps[Wait | None]:
        """Send the query of `check_schema` without waiting. Return None if no stream is open."""
        cluster = self._state.cluster
        run = self._state.make_run(_SCHEMA_VERSION, overrides)
        node = retries.next_attempt(cluster.state, run, deadline).node
        if (stream := cluster.streams.get(node)) is None:
            return None
        return Wait((yield Send(node, run, stream.serial)), run, node, stream.serial, deadline)

    def is_schema_unchanged(self, asked: Wait, known: int | None) -> Steps[bool]:
        """Return whether the response to `ask_schema_version` is the version `known`."""
        page = yield asked
        if type(page) is not Page:
            return False
        ((version,),) = decode_rows(page.rows)
        return bool(version == known)

    def need(
        self, sql: str, traits: StatementTraits, parameters: Any, deadline: float
    ) -> Steps[Need | None]:
        """Return the reason to `run` a statement in the client, or None if a node can run it.

        Raises:
            NotSupportedError: Neither the client nor a node can run the statement.
        """
        features = self._state.features
        if not (features.may_need and features.may_need(sql)):
            return None
        if traits.keyword in ("PRAGMA", "EXPLAIN"):
            return None
        if features.needs_schema:
            rows = yield from self._read_aside(_SCHEMA, deadline, NO_OVERRIDES)
            features.use_schema(map(Definition._make, rows))
        need = features.need(sql, parameters, is_query=traits.reads)
        if need is not None and (not traits.reads or self._transactions.queue is not None):
            raise rejection(need)
        return need

    def checked_rows(self, sql: str, rows: Iterable[Any]) -> Iterator[Any]:
        """Yield the rows of `executemany`, but reject a row that selects the time zone."""
        for row in rows:
            if has_time_zone_modifier(row) and (
                need := self._state.features.need(sql, row, is_query=False)
            ):
                raise rejection(need)
            yield row

    def _read_aside(self, body: bytes, deadline: float, overrides: Overrides) -> Steps[list[Any]]:
        """Return a query's rows, without beginning a transaction or fixing its snapshot."""
        current = self._transactions.current
        run = self._state.make_run(body, overrides)
        if current is not None and current.open:
            result = yield from current.execute(run, deadline, reads=True)
        else:
            result = yield from retries.read(self._state.cluster.state, run, deadline)
        rows: list[Any] = []
        yield from self._fetch(result, rows.extend, deadline)
        return rows

    def run(
        self,
        sql: str,
        traits: StatementTraits,
        parameters: Any,
        need: Need,
        *,
        overrides: Overrides,
        deadline: float,
        alone: bool,
    ) -> Steps[tuple[list[Column], list[Any]]]:
        """Run a query, and return its columns and rows. `alone` is as in `TransactionControl`."""
        require_apsw(f"a query that needs {need}")
        from raftsql_driver.local.copy import FAILURES, Copy, Query

        state = self._state
        clock = state.cluster.state.clock
        interrupts = state.interrupts

        def must_stop() -> bool:
            return state.interrupts != interrupts or clock() > deadline

        def read(body: bytes, consume: Callable[[list[Any]], None], *texts: str) -> Steps[None]:
            run = state.make_run(body, overrides)
            result = yield from self._transactions.send(run, traits, deadline, *texts, alone=alone)
            yield from self._fetch(result, consume, deadline)

        counters = {
            "last_insert_rowid": state.last_rowid,
            "changes": state.changes,
            "total_changes": state.total_changes,
        }
        is_case_sensitive = bool(state.settings & Settings.CASE_SENSITIVE_LIKE)
        query = Query(
            sql[: traits.end], parameters, need, state.features, counters, is_case_sensitive
        )
        while not must_stop():  # Start again if another client has changed the schema.
            rows: list[Any] = []
            yield from read(_SCHEMA, rows.extend, sql)
            schema = [Definition(*row) for row in rows if row[0] != "trigger"]
            with closing(Copy(query, schema, must_stop)) as copy:
                try:
                    if select := copy.prepare():
                        yield from read(conversion.pack(select, None), copy.store)
                    if copy.is_current:
                        result: tuple[list[Column], list[Any]] = yield Compute(copy.run)
                        return result
                except FAILURES as error:
                    if not must_stop():
                        raise copy.explain(error) from None
        if state.interrupts != interrupts:
            raise errors.QueryCancelled("the statement was canceled")
        raise errors.TimedOut(
            f"timed out in a query that needs {need}; to allow more time, increase the timeout"
        )

    def _fetch(
        self, result: StatementResult, consume: Callable[[list[Any]], None], deadline: float
    ) -> Steps[None]:
        """Pass each page of a query's rows to `consume`."""
        state = self._state
        current = self._transactions.current
        page = result.page
        state.record(_QUERY, result)
        if page is None:
            assert result.done is not None, "a result has a page or a summary"
            return consume(result.done.rows or [])
        remaining = RemainingRows(state.cluster, result.node, result.serial, page.cursor, current)
        try:
            while remaining.number:
                timeout = deadline - state.cluster.state.clock()
                remaining.prefetch(timeout, current)
                consume(decode_rows(page.rows))
                page = yield from remaining.next_page(timeout, current)
        finally:
            remaining.release()
        return consume(decode_rows(page.rows))
