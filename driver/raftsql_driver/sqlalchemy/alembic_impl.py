"""Lets Alembic add and drop check constraints with ALTER TABLE, instead of in batch mode.

Alembic selects its implementation by the dialect's name. Defining the class below therefore
replaces the implementation for every SQLite dialect, so the class extends the previous one, and
changes nothing for other drivers.
"""

from typing import Any

from alembic.ddl.impl import DefaultImpl
from sqlalchemy import CheckConstraint, Constraint
from sqlalchemy.dialects.sqlite.base import SQLiteDialect

from raftsql_driver.orm.check_constraints import is_volatile

_SQLiteImpl: Any = DefaultImpl.get_by_dialect(SQLiteDialect())


class RaftsqlImpl(_SQLiteImpl):  # type: ignore[misc]
    """Alembic's operations for the nodes' version of SQLite."""

    __dialect__ = "sqlite"

    def add_constraint(self, const: Constraint, **options: Any) -> None:
        if self._can_alter(const) and self._can_add(const):
            DefaultImpl.add_constraint(self, const, **options)
        else:
            super().add_constraint(const, **options)

    def drop_constraint(self, const: Constraint, **options: Any) -> None:
        if self._can_alter(const):
            DefaultImpl.drop_constraint(self, const, **options)
        else:
            super().drop_constraint(const, **options)

    def _can_alter(self, constraint: Constraint) -> bool:
        """Return whether ALTER TABLE applies to a constraint that a migration names.

        `drop_constraint()` without a type passes a plain `Constraint`. Checks that belong to a
        type, such as `Boolean`, are skipped as on SQLite, because they would prevent DROP COLUMN.
        """
        return (
            getattr(self.dialect, "alters_check_constraints", False)
            and (isinstance(constraint, CheckConstraint) or type(constraint) is Constraint)
            and constraint._create_rule is None
        )

    def _can_add(self, constraint: Constraint) -> bool:
        """Return whether later writes still work if ALTER TABLE adds a check."""
        if not isinstance(constraint, CheckConstraint):
            return False
        options = {"literal_binds": True}
        sql = constraint.sqltext.compile(dialect=self.dialect, compile_kwargs=options)
        return not is_volatile(str(sql))
