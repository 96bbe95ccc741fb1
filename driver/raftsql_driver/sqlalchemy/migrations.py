"""Loads `alembic_impl`, and increases a connection's timeouts while Alembic uses it.

Alembic doesn't tell the dialect when a migration starts, so this module detects Alembic from the
statements that it runs. Before any migration, Alembic reads or creates its version table. That
table is recognized by its only column, which has a distinctive name. After such a statement, the
connection keeps the longer timeouts until it returns to the pool.
"""

import sys
from typing import Any, Final

from sqlalchemy.engine import Connection
from sqlalchemy.schema import CreateTable
from sqlalchemy.sql import Select

VERSION_COLUMN: Final = "version_num"

_RESTORE: Final = "raftsql_restore_timeouts"
"""The key in `Connection.info` for the function that restores the previous timeouts."""


def extend_alembic(*_: Any) -> None:
    """Load `alembic_impl` if the program has imported Alembic, which is slow to import."""
    if "alembic.migration" in sys.modules:
        from raftsql_driver.sqlalchemy import alembic_impl  # noqa: F401, PLC0415


def raise_timeouts_for_alembic(statement: object, connection: Connection) -> None:
    """Increase the connection's timeouts if the statement reads or creates Alembic's version
    table."""
    if isinstance(statement, CreateTable):
        columns = statement.element.columns.keys()
    elif isinstance(statement, Select):
        tables = statement.columns_clause_froms
        columns = [name for table in tables for name in table.columns.keys()]  # noqa: SIM118
    else:
        return
    if columns == [VERSION_COLUMN] and _RESTORE not in connection.info:
        driver_connection: Any = connection.connection.driver_connection
        connection.info[_RESTORE] = driver_connection.raise_timeouts()


def restore_timeouts(dbapi_connection: Any, record: Any) -> None:
    """Restore a connection's timeouts when it returns to the pool (the `checkin` event)."""
    if (restore := record.info.pop(_RESTORE, None)) is not None:
        restore()
