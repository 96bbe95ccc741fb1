"""The schema editor, which rebuilds a table only if SQLite's ALTER TABLE can't make the change.

The result equals that of Django's SQLite backend, except that:

- A declared length, which SQLite ignores, is not updated.
- The constant default of an added column stays in the schema, because existing rows read it.
- An altered column keeps its position, whereas a rebuild moves it to the end.
- A unique constraint that is added to an existing table is a unique index.
- An index keeps its name when its table or column is renamed.
- Triggers and indexes that the model doesn't declare remain, whereas a rebuild drops them.

The choice between a rebuild and ALTER TABLE never depends on the rows, so that every copy of a
project has the same schema.
"""

import math
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from copy import copy
from itertools import count
from typing import Any, Final, NamedTuple, Self

from django.db import IntegrityError, OperationalError
from django.db.backends.base.schema import BaseDatabaseSchemaEditor as StandardEditor
from django.db.backends.sqlite3 import schema as sqlite
from django.db.backends.utils import strip_quotes
from django.db.models import CheckConstraint, Index, UniqueConstraint, Value

from raftsql_driver.django.schema.foreign_keys import TableChanges
from raftsql_driver.django.schema.introspection import breaks_sqlite_backend
from raftsql_driver.django.schema.notices import Notices
from raftsql_driver.orm.check_constraints import is_volatile

_LENGTH: Final = re.compile(r"(?<=char)\(\d+\)", re.IGNORECASE)

_ALTERABLE: Final = frozenset({"NULL", "NOT NULL", "UNIQUE"})
"""The parts of a column's definition that can change without a rebuild."""

_TABLE_EXISTS_SQL: Final = "SELECT 1 FROM sqlite_schema WHERE name = ? COLLATE NOCASE"

_NAME_IS_TAKEN_SQL: Final = """
SELECT 1 FROM sqlite_schema WHERE type != 'trigger' AND name = ?1 COLLATE NOCASE AND (
    type != 'index'
    OR tbl_name != ?2 COLLATE NOCASE
    OR (SELECT group_concat(name) FROM pragma_index_info(?1)) != ?3 COLLATE NOCASE
)"""


class _Reference(NamedTuple):
    """The parent key of a foreign key, and its ON DELETE action."""

    table: str
    column: str
    on_delete: str | None


class _AlwaysPending(list[Any]):
    """A list of deferred SQL that is true even if it is empty."""

    def __bool__(self) -> bool:
        return True


class DatabaseSchemaEditor(sqlite.DatabaseSchemaEditor):
    """Runs one migration, including its `RunPython` steps, with longer timeouts."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        output = None if self.collect_sql else self.connection.migrate_output
        self._notices = Notices(self._query, output)
        self._renamed_tables: dict[str, str] = {}
        """The new name of each renamed table, unless another table has taken its old name."""
        self._exit_stack: ExitStack | None = None

    # The beginning and the end of a migration.

    @property
    def deferred_sql(self) -> list[Any]:
        """The statements that run at the end of the migration.

        If this is false, Django records the migration before `__exit__` checks the foreign keys.
        A non-atomic migration couldn't roll that record back, so its list is always true.
        """
        return self._deferred_sql

    @deferred_sql.setter
    def deferred_sql(self, statements: list[Any]) -> None:
        self._deferred_sql = statements if self.atomic_migration else _AlwaysPending(statements)

    def __enter__(self) -> Self:
        self.connection.ensure_connection()
        with ExitStack() as stack:
            stack.callback(self.connection.connection.raise_timeouts())
            if not self.collect_sql:
                # Nothing retries a migration, so it must not conflict.
                stack.enter_context(self.connection.isolated("SERIALIZABLE IMMEDIATE"))
            changes = TableChanges(self._query)
            super().__enter__()
            # SQLite's `__exit__` checks every foreign key, and doesn't roll back if it fails.
            stack.callback(self.connection.enable_constraint_checking)
            if self.atomic_migration:
                stack.push(self.atomic)
            else:  # An interrupted run may have committed statements that this one won't repeat.
                changes.is_complete = False
            stack.enter_context(self._checking_foreign_keys(changes))
            self._exit_stack = stack.pop_all()
        return self

    def __exit__(self, *exception: Any) -> None:
        stack, self._exit_stack = self._exit_stack, None
        assert stack is not None
        stack.__exit__(*exception)

    @contextmanager
    def _checking_foreign_keys(self, changes: TableChanges) -> Iterator[None]:
        """Record the block's statements. If it succeeds, check them and run the deferred SQL."""
        driver = self.connection.connection
        with driver.observed(changes.record) as is_observing:
            yield
            changes.is_complete &= is_observing() and self.connection.connection is driver
        self.connection.validate_no_broken_transaction()  # `atomic` would roll back silently.
        if not self.collect_sql:
            for table in changes.tables_to_check():
                if self.atomic_migration:  # Otherwise the check is a read, and holds no lock.
                    self._notices.before_scan(table)
                self.connection.check_constraints([table])
        for sql in self.deferred_sql:  # Django reads this list afterward.
            self.execute(sql, None)

    def _query(self, sql: str, parameters: tuple[Any, ...] = ()) -> list[Any]:
        """Run one of the editor's own queries, which Django's query log doesn't show."""
        self.connection.ensure_connection()
        with self.connection.wrap_database_errors:
            cursor = self.connection.connection.execute(sql, parameters, consistency="linearizable")
            return list(cursor)

    def execute(self, sql: Any, params: Any = ()) -> None:
        sql = str(sql)
        self._notices.before_statement(sql)
        super().execute(sql, params)

    def _run_deferred_sql(self) -> None:
        """Run the deferred SQL now, as a rebuild does. Later operations may rely on that."""
        deferred, self.deferred_sql = self.deferred_sql, []
        for sql in deferred:
            self.execute(sql, None)

    # Tables.

    def create_model(self, model: Any) -> None:
        super().create_model(model)
        self._renamed_tables.pop(model._meta.db_table, None)

    def alter_db_table(self, model: Any, old_db_table: str, new_db_table: str) -> None:
        super().alter_db_table(model, old_db_table, new_db_table)
        self._renamed_tables[old_db_table] = new_db_table
        self._renamed_tables.pop(new_db_table, None)

    def _remake_table(self, model: Any, *args: Any, **kwargs: Any) -> None:
        self._notices.before_scan(strip_quotes(model._meta.db_table))
        super()._remake_table(model, *args, **kwargs)

    def _alter_table(self, model: Any, template: str, field: Any) -> None:
        change = template % {"column": self.quote_name(field.column)}
        table = self.quote_name(model._meta.db_table)
        self.execute(self.sql_alter_column % {"table": table, "changes": change}, None)

    # Adding a field.

    def add_field(self, model: Any, field: Any) -> None:
        if not self._can_add_column(field):
            super().add_field(model, field)
            return
        column = copy(field)  # ADD COLUMN doesn't allow UNIQUE.
        column.unique, column.db_index = False, self._field_should_be_indexed(model, field)
        with _naming_violation("CHECK", f"{model._meta.db_table}.{field.column}"):
            StandardEditor.add_field(self, model, column)
        if field.unique:
            self.deferred_sql.append(self._unique_field_sql(model, field))
        self._run_deferred_sql()

    def _can_add_column(self, field: Any) -> bool:
        """Return whether a field is an ordinary column, with one valid constant for all rows."""
        if field.many_to_many or field.primary_key or field.generated:
            return False
        if field.db_parameters(self.connection)["type"] is None:
            return False
        if field.has_db_default():
            expression = field._db_default_expression
            if not isinstance(expression, Value):
                return False
            default = expression.value
        elif _has_computed_default(field):
            return False  # Workers that don't know the field would store one result in every row.
        else:
            default = self.effective_default(field)
            if breaks_sqlite_backend(self.prepare_default(default)):
                return False  # A backup must remain usable with that backend.
        if isinstance(default, float):
            return math.isfinite(default)  # DEFAULT would take `inf` for a string.
        return default is not None or bool(field.null)

    def column_sql(self, model: Any, field: Any, include_default: bool = False) -> Any:
        """Return a column's definition. Unlike Django, include a default that can't be dropped."""
        sql, params = super().column_sql(model, field)
        if sql and include_default and not field.has_db_default():
            default = self.effective_default(field)
            if default is not None:
                sql += f" DEFAULT {self.prepare_default(default)}"
        return sql, params

    def skip_default_on_alter(self, field: Any) -> bool:
        """Return True, because SQLite has no DROP DEFAULT."""
        return True

    # Changing a field.

    def _alter_field(
        self, model: Any, old_field: Any, new_field: Any, *args: Any, **kwargs: Any
    ) -> None:
        if not self._can_alter_column(model, old_field, new_field):
            super()._alter_field(model, old_field, new_field, *args, **kwargs)
            return
        self._run_deferred_sql()
        was_indexed = self._field_should_be_indexed(model, old_field)
        is_indexed = self._field_should_be_indexed(model, new_field)
        if was_indexed and not is_indexed:
            self._drop_field_index(model, old_field)
        if old_field.column != new_field.column:
            self.execute(self._rename_field_sql(model._meta.db_table, old_field, new_field, None))
        if old_field.null != new_field.null and not new_field.generated:
            if new_field.null:
                self._alter_table(model, self.sql_alter_column_null, new_field)
            else:
                self._set_not_null(model, new_field)
        if is_indexed and not was_indexed:
            self.execute(self._create_index_sql(model, fields=[new_field]), None)
        if new_field.unique and not old_field.unique:
            self.execute(self._unique_field_sql(model, new_field), None)

    def _can_alter_column(self, model: Any, old: Any, new: Any) -> bool:
        """Return whether only the name, length, nullability or indexes of a column differ.

        Removing uniqueness needs a rebuild, because it may be part of the table's definition.
        """
        if old.unique and not new.unique:
            return False
        if self._current_reference(old) != _reference(new):
            return False
        # For a nullable field, the SQL of a negated condition also selects the NULLs.
        allows_null, after = new.null and not old.null, getattr(new, "model", model)
        if allows_null and self._partial_indexes(model) != self._partial_indexes(after):
            return False
        return self._fixed_parts(model, old) == self._fixed_parts(model, new)

    def _partial_indexes(self, model: Any) -> list[str]:
        return [
            str(each.create_sql(model, self))
            for each in (*model._meta.indexes, *model._meta.constraints)
            if isinstance(each, Index | UniqueConstraint) and each.condition
        ]

    def _fixed_parts(self, model: Any, field: Any) -> list[Any]:
        """Return the parts of a column, besides its reference, that only a rebuild can change."""
        parameters = field.db_parameters(self.connection)
        declared, *clauses = self._iter_column_sql(
            parameters["type"], [], model, field, parameters, include_default=False
        )
        return [
            _LENGTH.sub("", declared),
            [clause for clause in clauses if clause not in _ALTERABLE],
            field.db_type_suffix(self.connection),
            (parameters["check"] or "").replace(self.quote_name(field.column), "?"),
        ]

    def _current_reference(self, old_field: Any) -> _Reference | None:
        """Return an existing column's reference, which has followed a rename of its parent."""
        reference = _reference(old_field)
        if reference is None or reference.table not in self._renamed_tables:
            return reference
        if not self.collect_sql and self._query(_TABLE_EXISTS_SQL, (reference.table,)):
            return reference  # `RunSQL` has given the old name to another table.
        return reference._replace(table=self._renamed_tables[reference.table])

    def _set_not_null(self, model: Any, field: Any) -> None:
        table = model._meta.db_table
        self._notices.before_scan(strip_quotes(table))
        if field.has_db_default():
            default, _ = self.db_default_sql(field)
        else:
            default = self.prepare_default(self.effective_default(field))
        if default != "NULL":
            names = {"table": self.quote_name(table), "column": self.quote_name(field.column)}
            self.execute(self.sql_update_with_default % (names | {"default": default}), None)
        with _naming_violation("NOT NULL", f"{table}.{field.column}"):
            self._alter_table(model, self.sql_alter_column_not_null, field)

    def _alter_many_to_many(self, model: Any, old_field: Any, new_field: Any, strict: bool) -> None:
        """Rename the table and the columns of a many-to-many field, unless more has changed."""
        through = new_field.remote_field.through
        keys = zip(_through_keys(old_field), _through_keys(new_field), strict=True)
        if all(self._can_alter_column(through, old, new) for old, new in keys):
            StandardEditor._alter_many_to_many(self, model, old_field, new_field, strict)
        else:
            super()._alter_many_to_many(model, old_field, new_field, strict)

    # Indexes and constraints.

    def _create_index_name(self, table_name: str, column_names: Any, suffix: str = "") -> str:
        """Return Django's name for an index, or a numbered one if another index has that name.

        SQLite can't rename an index, so it keeps its name when its table or column is renamed.
        """
        for number in count():
            name: str = super()._create_index_name(
                table_name, column_names, f"{suffix}_{number}" if number else suffix
            )
            if self._exit_stack is None or not self._is_taken(name, table_name, column_names):
                break
        return name

    def _is_taken(self, name: str, table: str, columns: list[str]) -> bool:
        """Return whether anything has this name, other than an index on these columns."""
        return bool(self._query(_NAME_IS_TAKEN_SQL, (name, strip_quotes(table), ",".join(columns))))

    def _unique_field_sql(self, model: Any, field: Any) -> Any:
        # The usual suffix is `_uniq`, which a `unique_together` of this field may need.
        name = self._create_index_name(model._meta.db_table, [field.column], "_key")
        return self._create_unique_sql(model, [field], name=name)

    def _drop_field_index(self, model: Any, field: Any) -> None:
        declared = {index.name for index in model._meta.indexes}
        names = self._constraint_names(
            model, [field.column], index=True, unique=False, type_=Index.suffix, exclude=declared
        )
        if self.collect_sql and not names:  # The migration that adds the index hasn't run yet.
            names = [self._create_index_name(model._meta.db_table, [field.column])]
        for name in names:
            self.execute(self._delete_index_sql(model, name))

    def add_constraint(self, model: Any, constraint: Any) -> None:
        if not self._can_add_constraint(model, constraint):
            super().add_constraint(model, constraint)
            return
        self._run_deferred_sql()
        with _naming_violation("CHECK", constraint.name):
            StandardEditor.add_constraint(self, model, constraint)

    def _can_add_constraint(self, model: Any, constraint: Any) -> bool:
        if isinstance(constraint, CheckConstraint):
            return not is_volatile(str(constraint.create_sql(model, self)))
        if isinstance(constraint, UniqueConstraint):
            # Unlike the name of a constraint, that of an index must be unique in the database.
            columns = [model._meta.get_field(name).column for name in constraint.fields]
            return not self._is_taken(constraint.name, model._meta.db_table, columns)
        return False

    def remove_constraint(self, model: Any, constraint: Any) -> None:
        if isinstance(constraint, CheckConstraint):
            self._run_deferred_sql()
            StandardEditor.remove_constraint(self, model, constraint)
        else:
            super().remove_constraint(model, constraint)


def _has_computed_default(field: Any) -> bool:
    """Return whether a field's default can differ between rows, like a UUID or the time."""
    if field.has_default():
        return callable(field.default) and field.default not in (list, dict)
    return bool(getattr(field, "auto_now", False) or getattr(field, "auto_now_add", False))


def _reference(field: Any) -> _Reference | None:
    """Return the reference that a field declares, if it has a foreign key constraint."""
    if not (field.remote_field and field.db_constraint):
        return None
    parent = field.remote_field.model._meta
    return _Reference(
        parent.db_table,
        parent.get_field(field.remote_field.field_name).column,
        getattr(field.remote_field.on_delete, "operation", None),  # New in Django 6.1.
    )


def _through_keys(field: Any) -> list[Any]:
    """Return the two foreign keys of a many-to-many field's table."""
    names = field.m2m_field_name(), field.m2m_reverse_field_name()
    return [field.remote_field.through._meta.get_field(name) for name in names]


@contextmanager
def _naming_violation(kind: str, name: str) -> Iterator[None]:
    """Name the constraint that existing rows violate, because ALTER TABLE's error doesn't."""
    try:
        yield
    except (IntegrityError, OperationalError) as error:  # ADD COLUMN raises the latter.
        if not str(error).endswith("constraint failed"):
            raise
        raise IntegrityError(f"{kind} constraint failed: {name}") from error
