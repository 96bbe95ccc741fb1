"""Keeps DROP TABLE from silently deleting or changing rows in other tables.

While foreign keys are on, SQLite deletes all rows of a table before dropping the table. The
deletion runs the ON DELETE actions of the child tables. Migration tools change a table by copying
and dropping it, and assume that foreign keys are off, as they are by default in SQLite. In raftsql,
foreign keys are on by default. A DROP TABLE that would cascade is therefore rejected, unless the
client has explicitly turned foreign keys on.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import apsw

from raftsql.sql.access import fold_name
from raftsql_common.stored_types import KEEP_CHILD_ROWS, ErrorCode, Failed
from raftsql_common.tokens import quoted

Query = Callable[[str], list[Any]]

_CHANGING_ACTIONS: Final = frozenset({"CASCADE", "SET NULL", "SET DEFAULT"})

_CHILD_TABLES_SQL: Final = (
    "SELECT name FROM sqlite_schema WHERE type = 'table' AND instr(lower(sql), 'references')"
    " ORDER BY name"
)


def cascade_error(query: Query, table: str) -> Failed | None:
    """Return an error if dropping `table` would delete or change rows in another table.

    A child row is considered affected if its foreign key contains no NULL. The parent row isn't
    looked up, because a join applies different type conversions than a foreign key action does, and
    could miss a row.
    """
    for (child,) in query(_CHILD_TABLES_SQL):
        if fold_name(child) == fold_name(table):
            continue
        for action, columns in _changing_keys(query, child, table):
            has_key = " AND ".join(f"{quoted(column)} IS NOT NULL" for column in columns)
            if query(f"SELECT 1 FROM {quoted(child)} WHERE {has_key} LIMIT 1"):
                return Failed(
                    ErrorCode.SQL,
                    apsw.SQLITE_CONSTRAINT_FOREIGNKEY,
                    f"cannot drop table {quoted(table)}: ON DELETE {action} would delete or change"
                    f" rows in {quoted(child)}. To keep those rows, run the whole migration on one"
                    " connection and start it with PRAGMA foreign_keys = OFF, outside a transaction"
                    " (for example, as a script with `raftsql -f FILE`), or write DROP TABLE"
                    f" {KEEP_CHILD_ROWS} {quoted(table)}. To apply the ON DELETE action, run PRAGMA"
                    " foreign_keys = ON first",
                )
    return None


def _changing_keys(query: Query, child: str, parent: str) -> list[tuple[str, list[str]]]:
    """Return the foreign keys from `child` to `parent` whose ON DELETE action changes `child`.

    Each foreign key is returned as its ON DELETE action and its columns.
    """
    keys: dict[int, tuple[str, list[str]]] = {}
    for key, _, table, column, _, _, action, _ in query(
        f"PRAGMA foreign_key_list({quoted(child)})"
    ):
        if fold_name(table) == fold_name(parent) and action in _CHANGING_ACTIONS:
            keys.setdefault(key, (action, []))[1].append(column)
    return list(keys.values())


def enforces_foreign_keys(connection: apsw.Connection) -> bool:
    return bool(connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, -1))


@contextmanager
def drop_settings(connection: apsw.Connection, sql: str, *, may_cascade: bool) -> Iterator[None]:
    """Configure the connection for one DROP statement, even inside a transaction.

    Triggers are disabled unless `may_cascade` is true. The implicit DELETE of a DROP TABLE fires no
    triggers directly. However, the ON DELETE action of a self-referencing foreign key can fire a
    trigger, and a trigger can change any table.
    """
    enforced = enforces_foreign_keys(connection)
    connection.config(
        apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(enforced and KEEP_CHILD_ROWS not in sql)
    )
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, int(may_cascade))
    try:
        yield
    finally:
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 1)
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(enforced))
