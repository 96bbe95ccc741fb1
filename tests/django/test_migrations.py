"""What a migration costs, which foreign keys it checks, and what it leaves behind if it fails."""

import re
from collections.abc import Callable
from contextlib import suppress
from io import StringIO
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

pytest.importorskip("django")

from raftsql_driver.django.schema import notices
from tests.django.conftest import connect_databases
from tests.django.migrating import Project, describe
from tests.support.admin_cluster import AdminCluster

from django.apps import apps  # isort: skip
from django.core.management import call_command  # isort: skip
from django.db import DatabaseError, IntegrityError, OperationalError, models  # isort: skip
from django.db import migrations as ops  # isort: skip
from django.db.backends.sqlite3.introspection import DatabaseIntrospection  # isort: skip
from django.db.migrations.executor import MigrationExecutor  # isort: skip
from django.db.models.functions import Now  # isort: skip
from django.db.models.signals import post_migrate, pre_migrate  # isort: skip
from django.db.transaction import TransactionManagementError  # isort: skip
from django.dispatch import Signal  # isort: skip
from django.test.utils import CaptureQueriesContext  # isort: skip
from django.utils.timezone import now  # isort: skip

pytestmark = pytest.mark.e2e

ID = "id", models.AutoField(primary_key=True)
POSITIVE = models.CheckConstraint(condition=models.Q(cents__gt=0), name="positive")
SMALL = models.CheckConstraint(condition=models.Q(cents__lt=100), name="small")


def buyer(**options: Any) -> Any:
    return models.ForeignKey("shop.Customer", models.CASCADE, **options)


def create_shop(connection: Any) -> Project:
    project = Project(connection)
    project.migrate(
        ops.CreateModel("Tag", [ID]),
        ops.CreateModel(
            "Customer",
            [
                ID,
                ("name", models.CharField(max_length=20)),
                ("tags", models.ManyToManyField("shop.Tag")),
                ("friends", models.ManyToManyField("shop.Customer")),
            ],
        ),
        ops.CreateModel(
            "Order",
            [
                ID,
                ("buyer", buyer()),
                ("cents", models.IntegerField()),
                ("note", models.TextField(null=True)),
            ],
            options={"constraints": [POSITIVE]},
        ),
        ops.RunSQL(
            [
                "INSERT INTO shop_customer VALUES (1, 'Ada'), (2, 'Grace')",
                "INSERT INTO shop_order (buyer_id, cents) VALUES (1, 5), (1, 6)",
            ]
        ),
    )
    return project


@pytest.fixture
def shop(database: Any) -> Project:
    return create_shop(database)


def run(project: Project, *operations: Any) -> tuple[list[str], set[str]]:
    """Migrate, and return the statements and the tables whose foreign keys were checked."""
    with CaptureQueriesContext(project.connection) as captured:
        project.migrate(*operations)
    statements = [query["sql"] for query in captured]
    assert "PRAGMA foreign_key_check" not in statements
    checked = set(re.findall(r'foreign_key_check\("(\w+)"\)', "\n".join(statements)))
    return [sql for sql in statements if re.match("CREATE|ALTER|DROP|INSERT|UPDATE", sql)], checked


def snapshot(project: Project) -> list[str]:
    return list(project.connection.connection.iterdump())


INSTANT = {
    "add a default": ops.AddField("Order", "state", models.TextField(default="100%% 'new' %s")),
    "add text with commas": ops.AddField("Order", "to", models.TextField(default="Ada, Bo, Cy")),
    "create a model": ops.CreateModel("Coupon", [ID]),
    "rename a parent": ops.RenameModel("Customer", "Client"),
    "rename a target": ops.RenameModel("Tag", "Label"),
    "rename a field": ops.RenameField("Order", "cents", "price"),
    "rename a key": ops.RenameField("Customer", "id", "number"),
    "rename a foreign key": ops.RenameField("Order", "buyer", "customer"),
    "rename many-to-many": ops.RenameField("Customer", "tags", "labels"),
    "add nullable": ops.AddField("Order", "paid", models.DateField(null=True)),
    "add db_default": ops.AddField("Order", "count", models.IntegerField(db_default=1)),
    "add unindexed key": ops.AddField("Order", "payer", buyer(null=True, db_index=False)),
    "max_length": ops.AlterField("Customer", "name", models.CharField(max_length=40)),
    "no max_length": ops.AlterField("Customer", "name", models.CharField()),
    "default": ops.AlterField("Order", "cents", models.IntegerField(default=3, blank=True)),
    "nullable": ops.AlterField("Order", "buyer", buyer(null=True)),
    "remove a check": ops.RemoveConstraint("Order", "positive"),
}


@pytest.mark.parametrize("name", INSTANT)
def test_instant_operation_reads_no_rows(shop: Project, name: str) -> None:
    shown = shop.sql_of(INSTANT[name])
    statements, checked = run(shop, INSTANT[name])
    assert statements == shown
    assert not checked
    assert not re.search("new__|INDEX|INSERT|UPDATE|DROP TABLE|CHECK", " ".join(statements))


IN_PLACE = {
    "not null": ops.AlterField("Order", "note", models.TextField(default="none")),
    "check": ops.AddConstraint("Order", SMALL),
    "unique": ops.AddConstraint("Order", models.UniqueConstraint(fields=["cents"], name="once")),
    "make unique": ops.AlterField("Order", "cents", models.IntegerField(unique=True)),
    "index": ops.AlterField("Order", "cents", models.IntegerField(db_index=True)),
    "no index": ops.AlterField("Order", "buyer", buyer(db_index=False)),
    "add indexed": ops.AddField("Order", "slug", models.SlugField(default="a")),
    "add unique": ops.AddField("Order", "code", models.UUIDField(null=True, unique=True)),
    "add checked": ops.AddField("Order", "count", models.PositiveIntegerField(default=1)),
    "add empty list": ops.AddField("Order", "items", models.JSONField(default=list)),
    "add foreign key": ops.AddField("Order", "payer", buyer(default=2)),
}


@pytest.mark.parametrize("name", IN_PLACE)
def test_operation_that_reads_all_rows_does_not_rebuild(shop: Project, name: str) -> None:
    before, shown = describe(shop.connection), shop.sql_of(IN_PLACE[name])
    statements, checked = run(shop, IN_PLACE[name])
    assert statements == shown
    assert "DROP TABLE" not in " ".join(statements)
    assert checked == ({"shop_order"} if name == "add foreign key" else set())
    assert describe(shop.connection) != before


@pytest.mark.smoke
def test_old_rows_keep_the_default_with_which_their_column_was_added(shop: Project) -> None:
    shop.migrate(ops.AddField("Order", "state", models.IntegerField(default=1)))
    for field in models.IntegerField(default=2), models.BigIntegerField(db_default=3):
        shop.migrate(ops.AlterField("Order", "state", field))
        assert shop.query("SELECT state FROM shop_order") == [(1,), (1,)]


COMPUTED = {
    "uuid": models.UUIDField(default=uuid4, null=True),
    "now": models.DateTimeField(default=now, null=True),
    "auto_now_add": models.DateTimeField(auto_now_add=True, null=True),
}


@pytest.mark.parametrize("name", COMPUTED)
def test_previous_release_does_not_store_a_computed_default(shop: Project, name: str) -> None:
    shop.migrate(ops.AddField("Customer", "added", COMPUTED[name]))
    shop.query("INSERT INTO shop_customer (name) VALUES ('Edsger')")
    assert shop.query("SELECT name FROM shop_customer WHERE added IS NULL") == [("Edsger",)]


def test_retired_unique_field_does_not_break_inserts(shop: Project) -> None:
    shop.migrate(ops.AddField("Tag", "token", models.UUIDField(default=uuid4, unique=True)))
    shop.migrate(ops.AlterField("Tag", "token", models.UUIDField(null=True, unique=True)))
    shop.query("INSERT INTO shop_tag (id) VALUES (1), (2)")
    assert shop.query("SELECT token FROM shop_tag") == [(None,), (None,)]


@pytest.mark.parametrize("default", ["S, M, L", "ends with, "])
def test_sqlite_backend_can_introspect_a_list_in_a_default(shop: Project, default: str) -> None:
    shop.migrate(ops.AddField("Order", "sizes", models.TextField(default=default)))
    with shop.connection.cursor() as cursor:
        assert DatabaseIntrospection(shop.connection).get_table_description(cursor, "shop_order")


def test_list_in_a_check_does_not_break_later_migrations(shop: Project) -> None:
    listed = models.CheckConstraint(condition=models.Q(cents__in=[4, 5, 6]), name="listed")
    shop.migrate(
        ops.AddField("Order", "Code", models.CharField(null=True, db_collation="nocase")),
        ops.AddConstraint("Order", listed),
        ops.AlterUniqueTogether("Order", {("buyer", "cents")}),
    )
    shop.migrate(ops.AlterUniqueTogether("Order", set()))
    shop.migrate(ops.AlterField("Order", "buyer", buyer(db_index=False)))
    assert shop.query("SELECT name FROM pragma_index_list('shop_order')") == []
    with shop.connection.cursor() as cursor:
        columns = shop.connection.introspection.get_table_description(cursor, "shop_order")
    assert {c.name: c.collation for c in columns if c.collation} == {"Code": "nocase"}


def test_name_of_renamed_field_can_be_used_again(shop: Project) -> None:
    shop.migrate(ops.RenameField("Order", "buyer", "payer"))
    shop.migrate(ops.AddField("Order", "buyer", buyer(null=True, related_name="+")))
    indexed = "SELECT i.name FROM pragma_index_list('shop_order') l, pragma_index_info(l.name) i"
    assert sorted(shop.query(indexed)) == [("buyer_id",), ("payer_id",)]


def test_change_in_place_keeps_raw_index_and_trigger(shop: Project) -> None:
    create = [
        "CREATE INDEX raw_index ON shop_order (note)",
        "CREATE TRIGGER raw_trigger AFTER INSERT ON shop_order BEGIN SELECT new.note; END",
    ]
    raw = "SELECT sql FROM sqlite_schema WHERE name GLOB 'raw_*' ORDER BY name"
    shop.migrate(ops.RunSQL(create))
    shop.migrate(ops.AlterField("Order", "cents", models.IntegerField(null=True)))
    assert [sql for (sql,) in shop.query(raw)] == create
    with pytest.raises(OperationalError, match="raw_"):
        shop.migrate(ops.RemoveField("Order", "note"))
    shop.migrate(ops.AlterField("Order", "cents", models.FloatField(null=True)))  # A rebuild.
    assert shop.query(raw) == []


def test_nullable_field_joins_a_constraint_with_a_negated_condition(shop: Project) -> None:
    """Django's SQL for a negated condition includes the NULLs only if the field is nullable."""
    paid = models.UniqueConstraint(fields=["buyer"], condition=~models.Q(cents=0), name="paid")
    shop.query("DELETE FROM shop_order")
    shop.migrate(ops.AddConstraint("Order", paid))
    shop.migrate(ops.AlterField("Order", "cents", models.IntegerField(null=True)))
    ((sql,),) = shop.query("SELECT sql FROM sqlite_schema WHERE name = 'paid'")
    assert "IS NOT NULL" in sql


CHILDREN = {"shop_order", "shop_customer_tags", "shop_customer_friends"}


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("DELETE FROM shop_customer WHERE id = 2", CHILDREN),
        ("INSERT INTO shop_customer VALUES (3, 'Alan')", set()),
        ("UPDATE shop_customer SET name = name || id WHERE id = 1", set()),
        ("UPDATE shop_order SET cents = buyer_id", set()),
        ("UPDATE shop_order SET buyer_id = 2", {"shop_order"}),
        ("INSERT INTO shop_tag VALUES (1); DELETE FROM shop_tag", {"shop_customer_tags"}),
    ],
)
def test_checks_only_foreign_keys_that_can_break(
    shop: Project, sql: str, expected: set[str]
) -> None:
    assert run(shop, ops.RunSQL(sql))[1] == expected


def python(code: Callable[[Any], object]) -> Any:
    """Return an operation that calls `code` with the driver's connection."""
    return ops.RunPython(lambda apps, editor: code(editor.connection.connection))


def untraced(connection: Any) -> None:
    connection.set_trace_callback(None)
    connection.execute("DELETE FROM shop_customer")


ORPHAN = "INSERT INTO shop_order (buyer_id, cents) VALUES (9, 1)"
PURGE = "CREATE TRIGGER purge AFTER INSERT ON shop_tag BEGIN DELETE FROM shop_customer; END"
TAG = "INSERT INTO shop_tag VALUES (1)"
REPLACE_PARENT = [
    "ALTER TABLE shop_customer RENAME TO old",
    "CREATE TABLE shop_customer (id INTEGER PRIMARY KEY)",
    "DROP TABLE old",
]
CODES = [
    "CREATE TABLE code (a, b UNIQUE ON CONFLICT REPLACE, c AS (a + 1) UNIQUE)",
    "CREATE UNIQUE INDEX code_a ON code (a)",
    "INSERT INTO code VALUES (1, 1)",
]
PLAIN = [
    "CREATE TABLE plain (a INTEGER PRIMARY KEY, b UNIQUE)",
    "CREATE TABLE child (a PRIMARY KEY REFERENCES plain)",
    "INSERT INTO plain VALUES (1, 1)",
    "INSERT INTO child VALUES (1)",
]


def code_child(column: str, value: int) -> list[str]:
    create = f"CREATE TABLE child (x PRIMARY KEY REFERENCES code ({column}))"
    return [*CODES, create, f"INSERT INTO child VALUES ({value})"]


BREAKING: dict[str, tuple[list[str], Any]] = {
    "orm": (
        [],
        ops.RunPython(lambda apps, _: apps.get_model("shop.Order").objects.update(buyer=9)),
    ),
    "insert": ([], [ORPHAN]),
    "driver": ([], python(lambda connection: connection.execute(ORPHAN))),
    "many": ([], python(lambda connection: connection.executemany(ORPHAN, [()]))),
    "script": ([], python(lambda connection: connection.executescript(f"{TAG}; {ORPHAN}"))),
    "untraced": ([], python(untraced)),
    "spelling": ([], ["/**/ WITH x AS (SELECT 1) delete from main.[SHOP_customer]"]),
    "parent key": ([], ["UPDATE OR IGNORE shop_customer SET name = 'x', (id) = (id + 5)"]),
    "rowid": ([], ["UPDATE shop_customer SET rowid = rowid + 5"]),
    "upsert": ([], ["INSERT INTO shop_customer VALUES (1, '') ON CONFLICT DO UPDATE SET id = 9"]),
    "drop": ([], ["DROP TABLE IF EXISTS shop_customer"]),
    "default": ([], ops.AddField("Order", "payer", buyer(default=9))),
    "retarget": ([], ops.AlterField("Order", "buyer", models.ForeignKey("Tag", models.CASCADE))),
    "trigger": ([PURGE], [TAG]),
    "dropped trigger": ([PURGE], [TAG, "DROP TRIGGER purge"]),
    "new trigger": ([], [PURGE, TAG, "DROP TRIGGER purge"]),
    "view and chain": (
        [
            PURGE,
            "CREATE VIEW v AS SELECT 1 AS a",
            f"CREATE TRIGGER w INSTEAD OF UPDATE ON v BEGIN {TAG}; END",
        ],
        ["UPDATE v SET a = 2"],
    ),
    "trigger after renames": (
        [PURGE],
        [
            "ALTER TABLE shop_tag RENAME TO t",
            "ALTER TABLE shop_customer RENAME TO c",
            "INSERT INTO t VALUES (1)",
        ],
    ),
    "renamed table": ([], [ORPHAN, "ALTER TABLE shop_order RENAME TO o"]),
    "legacy rename": (
        [],
        ["PRAGMA legacy_alter_table = ON", *REPLACE_PARENT, "PRAGMA legacy_alter_table = OFF"],
    ),
    "earlier legacy pragma": (["PRAGMA legacy_alter_table = ON"], REPLACE_PARENT),
    "renamed column": (
        [],
        ["UPDATE shop_order SET buyer_id = 9", "ALTER TABLE shop_order RENAME buyer_id TO b"],
    ),
    "unnamed parent key": (PLAIN, ["UPDATE plain SET a = 2"]),
    "replace": (PLAIN, ["REPLACE INTO plain VALUES (2, 1)"]),
    "declared replace": (code_child("a", 1), ["INSERT INTO code VALUES (5, 1)"]),
    "generated": (code_child("c", 2), ["UPDATE code SET a = 5"]),
    "dropped key": (code_child("a", 1), ["DROP INDEX code_a"]),
    "no key": ([], ["CREATE TABLE child (x REFERENCES shop_customer (name))"]),
}


@pytest.mark.parametrize("name", BREAKING)
def test_broken_foreign_key_rolls_migration_back(shop: Project, name: str) -> None:
    setup, operation = BREAKING[name]
    shop.migrate(ops.RunSQL(setup))
    before = snapshot(shop)
    with pytest.raises((IntegrityError, OperationalError), match="foreign key"):
        shop.migrate(ops.RunSQL(operation) if isinstance(operation, list) else operation)
    assert not shop.connection.in_atomic_block
    assert snapshot(shop) == before
    assert shop.query("PRAGMA foreign_keys") == [(1,)]


ONE_EACH = models.UniqueConstraint(fields=["buyer"], name="one_each")
TINY = models.CheckConstraint(condition=models.Q(cents__lt=6), name="tiny")
VIOLATIONS = {
    "NOT NULL.*shop_order.note": ops.AlterField("Order", "note", models.TextField()),
    "NOT NULL.*shop_order.count": ops.AddField("Order", "count", models.IntegerField()),
    "CHECK.*tiny": ops.AddConstraint("Order", TINY),
    "CHECK.*shop_order.n": ops.AddField("Order", "n", models.PositiveIntegerField(default=-1)),
    "UNIQUE.*shop_order.buyer_id": ops.AddConstraint("Order", ONE_EACH),
    "UNIQUE.*shop_order.n": ops.AddField("Order", "n", models.IntegerField(default=1, unique=True)),
    "shop_order.payer_id": ops.AddField("Order", "payer", buyer(default=9)),
}


@pytest.mark.parametrize("message", VIOLATIONS)
def test_violation_is_named_and_migration_can_run_again(shop: Project, message: str) -> None:
    operations = INSTANT["add a default"], VIOLATIONS[message]
    before = snapshot(shop)
    with pytest.raises(IntegrityError, match=message):
        shop.migrate(*operations)
    assert snapshot(shop) == before
    shop.query("DELETE FROM shop_order")
    shop.migrate(*operations)


def test_migration_fails_if_it_has_ignored_an_error(shop: Project) -> None:
    def ignore_error(apps: Any, editor: Any) -> None:
        with suppress(IntegrityError):
            apps.get_model("shop.Order").objects.create(buyer_id=1, cents=0)

    with pytest.raises(TransactionManagementError):
        shop.migrate(ops.RunPython(ignore_error))


def test_checks_foreign_keys_of_non_atomic_migration(shop: Project) -> None:
    with pytest.raises(IntegrityError), shop.connection.schema_editor(atomic=False) as editor:
        editor.execute(ORPHAN)
    assert shop.query("PRAGMA foreign_keys") == [(1,)]


@pytest.mark.parametrize(
    "operation",
    [
        ops.AddField("Order", "payer", buyer(null=True)),
        ops.AlterField("Order", "cents", models.BigIntegerField()),
    ],
    ids=["in place", "rebuild"],
)
def test_rejected_non_atomic_migration_is_not_recorded(shop: Project, operation: Any) -> None:
    migration = ops.Migration("orphan", "shop")
    migration.atomic, migration.operations = False, [operation, ops.RunSQL(ORPHAN)]
    executor = MigrationExecutor(shop.connection)
    executor.recorder.ensure_schema()
    with pytest.raises(IntegrityError, match="foreign key"):
        executor.apply_migration(shop.state.clone(), migration)
    assert not executor.recorder.applied_migrations()


def test_non_atomic_migration_finds_orphan_of_interrupted_run(shop: Project) -> None:
    with suppress(KeyboardInterrupt), shop.connection.schema_editor(atomic=False) as editor:
        editor.execute(ORPHAN)
        raise KeyboardInterrupt
    with pytest.raises(IntegrityError), shop.connection.schema_editor(atomic=False):
        pass


def test_renaming_model_to_freed_name_checks_nothing(shop: Project) -> None:
    renames = ops.RenameModel("Tag", "Label"), ops.RenameModel("Customer", "Tag")
    assert not run(shop, *renames)[1]


@pytest.mark.parametrize("targets", [["customer"], ["customer", "client"]])
def test_foreign_key_can_move_between_renamed_table_and_its_successor(
    shop: Project, targets: list[str]
) -> None:
    create = "CREATE TABLE shop_customer (id INTEGER PRIMARY KEY)"
    shop.migrate(
        ops.RenameModel("Customer", "Client"),
        ops.RunSQL(
            [create, "INSERT INTO shop_customer VALUES (1)"],
            state_operations=[ops.CreateModel("Customer", [ID])],
        ),
        *(
            ops.AlterField("Order", "buyer", models.ForeignKey(f"shop.{name}", models.CASCADE))
            for name in targets
        ),
    )
    parents = shop.query("SELECT [table] FROM pragma_foreign_key_list('shop_order')")
    assert parents == [(f"shop_{targets[-1]}",)]


def test_check_that_would_reject_every_write_is_rejected(shop: Project) -> None:
    shop.migrate(ops.AddField("Order", "paid", models.DateTimeField(null=True)))
    past = models.CheckConstraint(condition=models.Q(paid__lte=Now()), name="past")
    with pytest.raises(DatabaseError):
        shop.migrate(ops.AddConstraint("Order", past))


def test_migration_can_run_again_after_leader_is_killed(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        shop = create_shop(connect_databases(f"{nodes.url}?replay_transactions=false"))
        before, leader = snapshot(shop), nodes.leader()
        first, last = INSTANT["add a default"], IN_PLACE["not null"]
        with pytest.raises(OperationalError, match="rolled back"):
            shop.migrate(first, python(lambda _: nodes.kill(leader)), last)
        assert snapshot(shop) == before
        nodes.start(leader)
        shop.migrate(first, last)
        nodes.wait_until_caught_up(leader)
        assert nodes.run("verify").code == 0
        shop.connection.close()


@pytest.mark.parametrize(("verbosity", "count"), [(1, 1), (0, 0)])
def test_migrate_announces_scan_of_large_table(
    database: Any, monkeypatch: pytest.MonkeyPatch, verbosity: int, count: int
) -> None:
    monkeypatch.setattr(notices, "LARGE_TABLE_ROWS", 100)
    call_command("migrate", "contenttypes", "0001", verbosity=0)
    with database.cursor() as cursor:
        insert = "INSERT INTO django_content_type VALUES (%s, '', 'app', %s)"
        cursor.executemany(insert, [(number * 1000, number) for number in range(1234)])
    output = StringIO()
    call_command("migrate", verbosity=verbosity, stdout=output)  # This drops one of its columns.
    lines = [line for line in output.getvalue().splitlines() if "writers will wait" in line]
    assert len(lines) == count
    assert all("django_content_type has about 1,200 rows" in line for line in lines)


@pytest.mark.parametrize("signal", [pre_migrate, post_migrate], ids=["pre", "post"])
def test_migration_signal_needs_only_app_config(database: Any, signal: Signal) -> None:
    """Tests, including Django's own, send these signals without the arguments of `migrate`."""
    config = apps.get_app_config("auth")
    responses = signal.send_robust(sender=config, app_config=config)
    ours = [response for receiver, response in responses if receiver.__module__ == notices.__name__]
    assert ours == [None]
