"""Random migrations have the same effect on raftsql as on Django's SQLite backend."""

from datetime import date
from decimal import Decimal
from typing import Any, Final

import pytest

pytest.importorskip("django")

from hypothesis import HealthCheck, given, note, settings
from hypothesis import strategies as st

from tests.django.migrating import Project, describe, sqlite_database
from tests.support.admin_cluster import AdminCluster
from tests.support.marks import nightly

from django.db import DatabaseError, IntegrityError, models, transaction  # isort: skip
from django.db import migrations as ops  # isort: skip

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

DEFAULTS: Final[dict[Any, list[Any]]] = {
    models.CharField: ["", "7", "it's", "S, M, L"],
    models.TextField: ["1.50", "é"],
    models.IntegerField: [-1, 0, 7],
    models.PositiveIntegerField: [-1, 7],
    models.FloatField: [2.0, -0.1, 1e22],
    models.BooleanField: [False, True],
    models.DecimalField: [Decimal("1.50"), Decimal(2)],
    models.DateField: [date(2020, 1, 2)],
    models.BinaryField: [b"", b"\0a"],
    models.JSONField: [{"a": 1}, 7, [1, 2, 3]],
    models.ForeignKey: [1, 2, 9],
}
COMPUTED: Final = {models.CharField: lambda: "token", models.IntegerField: lambda: 31337}
"""Functions as defaults. Their results differ from every constant, and must leave no trace."""
VALUES: Final = [None, -1, 1, 2, 7, 9, 2.5, "7", "x", b"x"]
NAMES: Final = "a", "b", "c"


class Generator:
    """Draws operations that are valid for the current state of a model and its parent."""

    def __init__(self, draw: Any, state: Any) -> None:
        self.draw = draw
        self.model, self.parent = sorted(name for _, name in state.models)
        self.fields = dict(state.models["shop", self.model].fields)
        self.constraints = state.models["shop", self.model].options["constraints"]
        del self.fields["id"]

    def pick(self, choices: Any) -> Any:
        return self.draw(st.sampled_from(list(choices)))

    def field(self, kind: Any) -> Any:
        options = {"null": self.pick([True, False])}
        options |= self.pick([{}, {}, {"db_index": True}, {"db_index": False}, {"unique": True}])
        if default := self.pick(["default", "default", "db_default", ""]):
            options[default] = self.pick(DEFAULTS[kind])
        if default == "default" and kind in COMPUTED and self.pick([True, False]):
            options[default] = COMPUTED[kind]
        if kind is models.CharField:
            options["max_length"] = self.pick([5, 10])
        elif kind is models.DecimalField:
            options |= {"max_digits": 5, "decimal_places": 2}
        elif kind is models.ForeignKey:
            options |= {"to": f"shop.{self.parent}", "on_delete": models.CASCADE}
        return kind(**options)

    def operation(self) -> Any:
        # Django leaves a constraint unchanged if its field is renamed or removed.
        constrained = {constraint.name[-1] for constraint in self.constraints}
        free = [name for name in self.fields if name not in constrained]
        unused = [name for name in NAMES if name not in self.fields]
        choices = ["rename model"] + ["add"] * 3 * bool(unused) + ["alter"] * 4 * bool(self.fields)
        choices += ["remove", "constrain"] * bool(free) + ["rename"] * bool(free and unused)
        match self.pick(choices + ["release"] * bool(constrained)):
            case "add":
                return ops.AddField(self.model, self.pick(unused), self.field(self.pick(DEFAULTS)))
            case "alter":
                name = self.pick(self.fields)
                kinds = [type(self.fields[name])] * 8 + [models.CharField, models.IntegerField]
                kind = self.pick(kinds if name in free else kinds[:1])
                return ops.AlterField(self.model, name, self.field(kind))
            case "rename":
                return ops.RenameField(self.model, self.pick(free), self.pick(unused))
            case "remove":
                return ops.RemoveField(self.model, self.pick(free))
            case "constrain":
                return ops.AddConstraint(self.model, self.constraint(self.pick(free)))
            case "release":
                return ops.RemoveConstraint(self.model, self.pick(self.constraints).name)
        name = self.pick([self.model, self.parent])
        return ops.RenameModel(name, f"{name}x")

    def constraint(self, name: str) -> Any:
        if self.pick([True, False]):
            return models.UniqueConstraint(fields=[name], name=f"unique_{name}")
        kind = type(self.fields[name])
        if kind in (models.IntegerField, models.ForeignKey) and self.pick([True, False]):
            listed = models.Q(**{f"{name}__in": [0, 1, 2, 7]})
            return models.CheckConstraint(condition=listed, name=f"check_{name}")
        value = self.pick(DEFAULTS[kind])
        if kind is models.PositiveIntegerField:
            value = abs(value)  # Django can't compile a condition that the field's range decides.
        return models.CheckConstraint(condition=~models.Q(**{name: value}), name=f"check_{name}")


def succeeds(action: Any, *arguments: Any) -> bool:
    try:
        action(*arguments)
    except IntegrityError:
        return False
    return True


def migrate(project: Project, operations: list[Any]) -> None:
    """Migrate. Django's SQLite backend stays in its transaction if its final check fails."""
    try:
        project.migrate(*operations)
    except DatabaseError:
        if project.connection.alias == "sqlite":
            while project.connection.in_atomic_block:
                project.connection.atomic_blocks[-1].__exit__(DatabaseError, None, None)
            project.connection.enable_constraint_checking()
        raise


def insert(project: Project, table: str, row: dict[str, Any]) -> None:
    with transaction.atomic(project.connection.alias):
        marks = ", ".join(["%s"] * len(row))
        project.query(f"INSERT INTO {table} ({', '.join(row)}) VALUES ({marks})", [*row.values()])


def contents(project: Project) -> tuple[Any, Any]:
    """Return the schema and the rows. `quote` shows each value's type, and so the affinity."""
    schema, rows = describe(project.connection), {}
    for table, (columns, _) in schema.items():
        values = ", ".join(
            f"CASE typeof({name}) WHEN 'real' THEN {name} ELSE quote({name}) END"
            for name in sorted(columns)
        )
        rows[table] = project.query(f"SELECT {values} FROM {table} ORDER BY id")
    return schema, rows


def compare(draw: Any, projects: list[Project]) -> None:
    key = "id", models.AutoField(primary_key=True)
    for project in projects:
        project.migrate(
            ops.CreateModel("item", [key]),
            ops.CreateModel("owner", [key]),
            ops.RunSQL([f"INSERT INTO shop_{name} VALUES (1), (2)" for name in ("item", "owner")]),
        )
    for step in range(8):
        state, operations = projects[0].state.clone(), []
        for _ in range(draw(st.integers(1, 2))):
            operations.append(Generator(draw, state).operation())
            operations[-1].state_forwards("shop", state)
        note(str(operations))
        ours, theirs = (succeeds(migrate, project, operations) for project in projects)
        assert ours == theirs
        generator = Generator(draw, projects[0].state)
        model = projects[0].state.apps.get_model("shop", generator.model)
        for number in range(2):
            row = {field.column: generator.pick(VALUES) for field in model._meta.fields}
            row["id"] = 10 + 2 * step + number
            ours, theirs = (succeeds(insert, each, model._meta.db_table, row) for each in projects)
            assert ours == theirs
        assert contents(projects[0]) == contents(projects[1])
        definitions = str(
            projects[0].query(
                f"SELECT sql FROM sqlite_schema WHERE name = '{model._meta.db_table}'"
            )
        )
        assert not any(str(function()) in definitions for function in COMPUTED.values())


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("examples", [15, *nightly(500)])
def test_random_migrations_match_sqlite(database: Any, nodes: AdminCluster, examples: int) -> None:
    @settings(max_examples=examples, suppress_health_check=list(HealthCheck))
    @given(st.data())
    def check(data: st.DataObject) -> None:
        nodes.drop_all()
        with sqlite_database() as sqlite:
            compare(data.draw, [Project(database), Project(sqlite)])

    check()
