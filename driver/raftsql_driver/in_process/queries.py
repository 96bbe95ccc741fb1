"""What local reads and copies share to run a query as a node does. This module needs APSW."""

from collections.abc import Iterable
from contextlib import closing, suppress
from typing import Any, Final

import apsw

from raftsql_common import sqlite_config
from raftsql_common.frames import encode
from raftsql_common.stored_types import Column
from raftsql_common.tokens import words

ROW_OVERHEAD_BYTES: Final = 64
"""Estimated memory of a row's Python objects, which counts toward the size of a result."""

FORBIDDEN_FUNCTIONS: Final = words(
    """
    fts3_tokenizer fts5 geopoly_debug load_extension matchinfo offsets optimize rtreecheck
    sqlite_log
    """
)
"""The SQLite functions that nodes forbid."""

NODE_TABLES: Final = words("bytecode carray dbstat fts3tokenize fts4aux tables_used")
"""The built-in virtual tables that nodes restrict or forbid."""


def configure(connection: apsw.Connection) -> None:
    """Apply the limits and settings with which nodes run queries."""
    for limit, maximum in sqlite_config.LIMITS.items():
        connection.limit(limit, maximum)
    for option, setting in sqlite_config.READER_CONFIG.items():
        connection.config(option, setting)
    for pragma, value in sqlite_config.PRAGMAS.items():
        connection.execute(f"PRAGMA {pragma} = {value}").fetchall()


def describe(connection: apsw.Connection, sql: str, parameters: Any) -> list[Column]:
    """Compile a query without running it, and return its columns."""
    columns: list[Column] = []

    def stop_before_running(cursor: apsw.Cursor, *_: object) -> bool:
        columns.extend(Column(*column) for column in cursor.get_description())
        return False

    with closing(connection.cursor()) as cursor, suppress(apsw.ExecTraceAbort):
        cursor.exec_trace = stop_before_running
        # A cached statement would have the columns of an earlier schema.
        cursor.execute(sql, parameters, can_cache=False)
    return columns


def fetch(cursor: Iterable[Any], max_bytes: int) -> list[Any] | None:
    """Return all rows, or None as soon as they exceed `max_bytes`."""
    rows = []
    size = 0
    for row in cursor:
        size += len(encode(row)) + ROW_OVERHEAD_BYTES
        if size > max_bytes:
            return None
        rows.append(row)
    return rows
