"""Recognizes the DROP TABLE statements that must run with foreign keys off.

SQLAlchemy and Alembic assume SQLite's default, under which DROP TABLE ignores foreign keys. Both
libraries rely on this default, in two cases:

- Alembic's batch mode copies a table, drops the original, and renames the copy.
- `drop_all` can't drop children before their parents if the foreign keys form a cycle.

`PRAGMA foreign_keys` has no effect inside a transaction, so the dialect marks these statements with
a comment instead. The connection's settings never change.
"""

from typing import Any, Final

from sqlalchemy import MetaData, Table
from sqlalchemy.exc import CircularDependencyError, NoReferenceError
from sqlalchemy.schema import CreateTable, DropTable, sort_tables_and_constraints

_COPY_PREFIX: Final = "_alembic_tmp_"

_COPY_NAME_LENGTH: Final = 50
"""Maximum length of the name of the temporary table that Alembic's batch mode creates."""

_CREATED: Final = "raftsql_created_table"
"""The `Connection.info` key that stores the name of the most recently created table.

The next DROP TABLE removes the key.
"""


def must_keep_child_rows(ddl: object, info: dict[str, Any]) -> bool:
    """Return whether `ddl` is a DROP TABLE that must run with foreign keys off.

    Call this function for every DDL statement of a connection, with that connection's `info`.
    """
    if isinstance(ddl, CreateTable):
        info[_CREATED] = ddl.element.name
    if not isinstance(ddl, DropTable) or not isinstance(ddl.element, Table):
        return False
    copy = f"{_COPY_PREFIX}{ddl.element.name}"[:_COPY_NAME_LENGTH]
    return info.pop(_CREATED, None) == copy or _has_no_drop_order(ddl.element.metadata)


def _has_no_drop_order(metadata: MetaData) -> bool:
    """Return whether SQLAlchemy has to ignore a foreign key in order to sort the tables.

    That happens, for example, if the foreign keys form a cycle. `drop_all` may then drop a parent
    table before its children.
    """
    try:
        *_, (_, ignored) = sort_tables_and_constraints(metadata.tables.values())
    except NoReferenceError, CircularDependencyError:
        return False  # `drop_all` would have failed already, so this is a single table.
    return bool(ignored)
