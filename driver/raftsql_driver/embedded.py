"""The driver's interface for the front ends inside a node: gRPC, HTTP and the web console.

These front ends run their clients' statements through an in-process driver connection. The front
ends need a few operations that the public API lacks, such as reading a result one page at a time.
This module provides those operations, so that the node never uses the driver's private attributes.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from raftsql_common.frames import Column, Work
from raftsql_driver.connection.aio import AsyncConnection, AsyncCursor
from raftsql_driver.connection.executor import Parser
from raftsql_driver.errors import Error
from raftsql_driver.sql.statements import StatementTraits
from raftsql_driver.state import DEFAULT_SETTINGS


class Counters(NamedTuple):
    """A connection's values of `last_insert_rowid()`, `changes()` and `total_changes()`."""

    last_insert_rowid: int
    changes: int
    total_changes: int


def set_parser(connection: AsyncConnection, parser: Parser) -> None:
    """Make a connection use `parser` for the statements that don't take the fast path."""
    connection._executor.parser = parser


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
    return connection._state.settings != DEFAULT_SETTINGS or connection._state.timeouts is not None


async def execute_body(
    connection: AsyncConnection, work: Work, body: bytes, traits: StatementTraits
) -> AsyncCursor:
    """Execute an already encoded request with the usual retries, without beginning a
    transaction."""
    cursor, run = connection.cursor(), connection._state.make_run(body, None, work)
    steps = connection._transactions.send(run, traits, connection._state.deadline(None), alone=True)
    await connection._run(connection._executor.complete(traits, steps, cursor))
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
