"""The driver's interface for the front ends inside a node: gRPC, HTTP and the web console.

These front ends run their clients' statements through an in-process driver connection. The front
ends need a few operations that the public API lacks, such as reading a result one page at a time.
This module provides those operations, so that the node never uses the driver's private attributes.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from raftsql_common.frames import encode
from raftsql_common.request_options import UNSET_TIMEOUTS
from raftsql_common.stored_types import Column, Parameters, Statement, Work
from raftsql_driver.connection.aio import AsyncConnection, AsyncCursor
from raftsql_driver.conninfo import ConsistencyLevel
from raftsql_driver.errors import Error
from raftsql_driver.sql import conversion
from raftsql_driver.sql.statements import Control, StatementTraits
from raftsql_driver.state import DEFAULT_SETTINGS, Overrides
from raftsql_driver.steps import Steps


class Counters(NamedTuple):
    """A connection's values of `last_insert_rowid()`, `changes()` and `total_changes()`."""

    last_insert_rowid: int
    changes: int
    total_changes: int


class Prepared(NamedTuple):
    """A classified and encoded request. Preparing needs no connection, so any thread can do it."""

    sql: str
    traits: StatementTraits
    body: bytes
    work: Work = Work.EXECUTE


def prepare(sql: str, traits: StatementTraits, parameters: Parameters) -> Prepared:
    """Encode one statement, whose traits are `traits`, with its parameters."""
    if traits.control is not Control.NONE:
        return Prepared(sql, traits, b"")
    values = conversion.parameters(sql, parameters)
    return Prepared(sql, traits, conversion.pack(sql[: traits.end], values))


def prepare_script(statements: Sequence[Statement]) -> Prepared:
    """Encode statements as one atomic write."""
    traits = StatementTraits("SCRIPT", reads=False, counts=True, inserts=True)
    return Prepared("", traits, encode(statements), Work.SCRIPT)


def counters(connection: AsyncConnection) -> Counters:
    """Return a connection's counters."""
    state = connection._state
    return Counters(state.last_rowid, state.changes, state.total_changes)


def restore_counters(connection: AsyncConnection, values: tuple[int, ...]) -> None:
    """Set a connection's counters to values that were saved from another connection."""
    state = connection._state
    state.last_rowid, state.changes, state.total_changes = values


def has_custom_settings(connection: AsyncConnection) -> bool:
    """Return whether a PRAGMA has changed a setting or a timeout that is sent with statements."""
    state = connection._state
    return state.settings != DEFAULT_SETTINGS or state.timeouts != UNSET_TIMEOUTS


def forget_conflict(connection: AsyncConnection) -> None:
    """Don't treat a connection's next transaction as the retry of a conflict."""
    connection._forget_conflict()


async def execute(
    connection: AsyncConnection,
    statement: Prepared,
    consistency: ConsistencyLevel | None = None,
    timeout: float | None = None,  # noqa: ASYNC109 - as in `AsyncConnection.execute`
) -> AsyncCursor:
    """Execute a prepared request with the usual retries, without beginning a transaction."""
    sql, traits, body, work = statement
    cursor = connection.cursor()
    executor = connection._executor
    state = connection._state

    def steps() -> Steps[None]:
        state.check_open()
        deadline = state.deadline(timeout)
        if (yield from executor.start(cursor, sql, traits, deadline)):
            run = state.make_run(body, Overrides(consistency=consistency), work=work)
            yield from executor.submit(cursor, sql, traits, run, deadline, alone=True)

    await connection._run(steps())
    return cursor


def result_columns(cursor: AsyncCursor) -> list[Column] | None:
    """Return the result's columns as the node sent them, or None if there is no result set."""
    return cursor._columns


def has_more_pages(cursor: AsyncCursor) -> bool:
    """Return whether the node still holds rows that the cursor hasn't fetched."""
    return cursor._has_more_pages


def take_buffered_rows(cursor: AsyncCursor, limit: int) -> list[Any]:
    """Return up to `limit` rows from the current page, without fetching another page."""
    return cursor._take_rows(limit)


def error_code(error: Error) -> int | None:
    """Return the `ErrorCode` that a node sent for an error, or None if the driver raised it."""
    return error._error_code
