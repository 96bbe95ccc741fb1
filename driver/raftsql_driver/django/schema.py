"""The schema editor, which protects a migration from timeouts and conflicts."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any, Self

from django.db.backends.sqlite3 import schema as sqlite


class DatabaseSchemaEditor(sqlite.DatabaseSchemaEditor):
    """A schema editor that increases the timeouts, and takes the write lock, for a migration.

    Django runs each migration inside one schema editor, including its `RunPython` steps.
    """

    def __enter__(self) -> Self:
        self.connection.ensure_connection()
        with ExitStack() as stack:
            stack.callback(self.connection.connection.raise_timeouts())
            # Nothing retries a migration, so it must not conflict.
            stack.enter_context(self.connection.isolated("SERIALIZABLE IMMEDIATE"))
            super().__enter__()
            self._restore_connection = stack.pop_all()
        return self

    def __exit__(self, *exception: Any) -> None:
        with self._restore_connection:
            super().__exit__(*exception)
