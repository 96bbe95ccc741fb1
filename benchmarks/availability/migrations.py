"""Django migrations of the large table.

Each migration prepares what it needs, so that any selection can run. The columns that it adds stay
in the table, because dropping them would take longer than the measurement.
"""

import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import apsw
from django.db import migrations as ops
from django.db import models
from django.db.migrations.state import ProjectState
from django.db.models.functions import Left

from benchmarks import plan
from benchmarks.availability.application import TABLE
from benchmarks.availability.site import Site

_APP = "bench"
_ID = "id", models.AutoField(primary_key=True)

_EXISTING = ops.SeparateDatabaseAndState(
    state_operations=[
        ops.CreateModel(name, [_ID, ("field0", models.TextField(null=True))], {"db_table": table})
        for name, table in {"Big": plan.BIG_TABLE.name, "Owner": TABLE.name}.items()
    ]
)


@dataclass(frozen=True)
class Migration:
    """One measured operation, between operations that prepare for it and clean up."""

    name: str
    title: str
    operation: Any
    before: Sequence[Any] = ()
    after: Sequence[Any] = ()
    has_baseline: bool = False
    """Whether to measure how long plain SQLite takes for the same statements."""

    def run(self, site: Site) -> None:
        # Importing this module configures Django, which only a run may do.
        from benchmarks.workloads.django_setup import use_database

        with closing(site.operator.connect()) as client, closing(use_database(client)) as database:
            state = _apply(database.schema_editor(), ProjectState(), [_EXISTING, *self.before])
            site.cluster.wait_for_replay()
            if self.has_baseline:
                editor = database.schema_editor(collect_sql=True)
                _apply(editor, state, [self.operation])
                site.cell.baseline_seconds = _time_sqlite(site, editor.collected_sql)
                print(f"    SQLite takes {site.cell.baseline_seconds} s", flush=True)
            with site.counting_elections(), site.watch(random_rows=False):
                state = _apply(database.schema_editor(), state, [self.operation])
                site.cluster.wait_for_replay()
            _apply(database.schema_editor(), state, self.after)
            site.cluster.wait_for_replay()


def _apply(editor: Any, state: Any, operations: Sequence[Any]) -> Any:
    migration = ops.Migration("benchmark", _APP)
    migration.operations = operations
    with editor:
        return migration.apply(state.clone(), editor)


def _time_sqlite(site: Site, statements: Sequence[str]) -> float:
    """Return the duration of a transaction on a copy of the database, without its checkpoint."""
    path = site.cluster.directory / "baseline.db"
    site.operator.back_up(path)
    with closing(apsw.Connection(str(path))) as connection:
        for setting in "journal_mode = WAL", "synchronous = NORMAL", "wal_autocheckpoint = 0":
            connection.execute(f"PRAGMA {setting}").fetchall()
        started = time.monotonic()
        with connection:
            connection.execute("\n".join(statements))
        seconds = time.monotonic() - started
    path.unlink()
    return round(seconds, 2)


def _text(**options: Any) -> Any:
    return models.CharField(**{"max_length": 20, "default": "a"} | options)


def _add(column: str) -> Any:
    return ops.AddField("Big", column, _text())


def _change(name: str, title: str, **options: Any) -> Migration:
    return Migration(name, title, ops.AlterField("Big", name, _text(**options)), [_add(name)])


_OWNER = models.ForeignKey(f"{_APP}.Owner", models.CASCADE, default=1, db_index=False)
_CHECK = models.CheckConstraint(condition=models.Q(checked="a"), name="is_a")

MIGRATIONS = [
    Migration("create", "creating a model", ops.CreateModel("New", [_ID]),
              # Django's SQLite backend would check this foreign key after every migration.
              before=[ops.AddField("Big", "owner", _OWNER)], after=[ops.DeleteModel("New")]),
    Migration("rename-model", "renaming a model", ops.RenameModel("Big", "Large"),
              before=[ops.AlterModelTable("Big", None)],
              after=[ops.AlterModelTable("Large", plan.BIG_TABLE.name)]),
    Migration("rename-field", "renaming a field", ops.RenameField("Big", "old", "new"),
              before=[_add("old")]),
    Migration("add-nullable", "adding a nullable field",
              ops.AddField("Big", "optional", models.IntegerField(null=True))),
    Migration("add-default", "adding a field with a default", _add("required")),
    _change("length", "changing `max_length`", max_length=40),
    _change("options", "changing `default`, `choices`, `blank` and `help_text`",
            default="b", choices=[("b", "B")], blank=True, help_text="Text"),
    _change("nullable", "making a field nullable", null=True),
    Migration("remove-check", "removing a check", ops.RemoveConstraint("Big", _CHECK.name),
              before=[_add("checked"), ops.AddConstraint("Big", _CHECK)]),
    Migration("index", "adding an index",
              ops.AddIndex("Big", models.Index(Left("field0", 40), name="migrated")),
              after=[ops.RemoveIndex("Big", "migrated")], has_baseline=True),
    Migration("rebuild", "changing a type, which rebuilds the table",
              ops.AlterField("Big", "field0", models.CharField(max_length=1000, null=True)),
              has_baseline=True),
]  # fmt: skip
