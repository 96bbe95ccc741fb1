"""Applies migration operations to a database, and describes schemas for comparisons."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.django.conftest import configured

configured()

from django.db import connections  # noqa: E402
from django.db.backends.sqlite3.base import DatabaseWrapper  # noqa: E402
from django.db.migrations import Migration  # noqa: E402
from django.db.migrations.state import ProjectState  # noqa: E402

from raftsql_driver.django.schema.introspection import DatabaseIntrospection  # noqa: E402


class Project:
    """The app `shop`, whose migrations run one at a time as they do in `migrate`."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.state = ProjectState()

    def migrate(self, *operations: Any) -> None:
        with self.connection.schema_editor() as editor:
            state = _migration(operations).apply(self.state.clone(), editor)
        self.state = state

    def sql_of(self, *operations: Any) -> list[str]:
        """Return the statements that `sqlmigrate` would show."""
        with self.connection.schema_editor(collect_sql=True) as editor:
            _migration(operations).apply(self.state.clone(), editor, collect_sql=True)
        return [sql.removesuffix(";") for sql in editor.collected_sql if not sql.startswith("--")]

    def query(self, sql: str, parameters: Any = None) -> list[Any]:
        with self.connection.cursor() as cursor:
            return list(cursor.execute(sql, parameters).fetchall())


def _migration(operations: tuple[Any, ...]) -> Any:
    migration = Migration("test", "shop")
    migration.operations = list(operations)
    return migration


@contextmanager
def sqlite_database() -> Iterator[Any]:
    """Yield a connection of Django's SQLite backend to an empty database."""
    settings = connections["default"].settings_dict | {"NAME": ":memory:", "OPTIONS": {}}
    connection = connections["sqlite"] = DatabaseWrapper(settings, "sqlite")
    try:
        yield connection
    finally:
        connection._close()
        del connections["sqlite"]


def describe(connection: Any) -> dict[str, Any]:
    """Return each table's columns and constraints, without what may differ between the backends.

    That is the order of the columns, their lengths and defaults, the names of indexes, and how
    often a check mentions a column.
    """
    introspection, tables = DatabaseIntrospection(connection), {}  # Django's fails on a list.
    with connection.cursor() as cursor:
        for table in introspection.table_names(cursor):
            columns = {
                column.name: (re.sub(r"\(\d+\)", "", column.type_code), column.null_ok, column.pk)
                for column in introspection.get_table_description(cursor, table)
            }
            facts = ("columns", "primary_key", "unique", "foreign_key", "check")
            constraints = introspection.get_constraints(cursor, table).values()
            for constraint in constraints:
                if constraint["check"]:
                    constraint["columns"] = sorted(set(constraint["columns"]))
            tables[table] = columns, sorted(str([c[fact] for fact in facts]) for c in constraints)
    return tables
