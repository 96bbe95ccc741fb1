"""Rebuilding and dropping tables that other tables reference."""

import pytest

pytest.importorskip("sqlalchemy")
pytest.importorskip("alembic")

from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import Column, Connection, Engine, ForeignKey, Integer, MetaData, Table, inspect
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.schema import DropTable
from sqlalchemy.sql import table

pytestmark = pytest.mark.e2e


def create_tables(connection: Connection, action: str = "CASCADE") -> None:
    for sql in (
        "CREATE TABLE parent(id INTEGER PRIMARY KEY, name TEXT, up INTEGER,"
        " FOREIGN KEY (up) REFERENCES parent (id) ON DELETE CASCADE)",
        f"CREATE TABLE child(parent INTEGER REFERENCES parent ON DELETE {action})",
        "INSERT INTO parent VALUES (1, 'a', NULL), (2, 'b', 1)",
        "INSERT INTO child VALUES (1)",
    ):
        connection.exec_driver_sql(sql)
    connection.commit()


def migrate(connection: Connection, *, transactional_ddl: bool = False) -> None:
    """Rebuild the parent table in Alembic's batch mode, with the same transactions as `alembic
    upgrade`.
    """
    context = MigrationContext.configure(connection, opts={"transactional_ddl": transactional_ddl})
    with context.begin_transaction(), context.begin_transaction(_per_migration=True):
        operations = Operations(context)
        operations.execute("UPDATE parent SET name = upper(name)")  # Begins a write transaction.
        with operations.batch_alter_table("parent") as batch:
            batch.alter_column("name", nullable=False)


def check_migrated(connection: Connection) -> None:
    run = connection.exec_driver_sql
    assert [column["nullable"] for column in inspect(connection).get_columns("parent")][1] is False
    assert run("SELECT * FROM parent").all() == [(1, "A", None), (2, "B", 1)]
    assert run("SELECT * FROM child").all() == [(1,)]
    with pytest.raises(IntegrityError):
        run("INSERT INTO child VALUES (99)")
    with pytest.raises(IntegrityError):
        Table("parent", MetaData()).drop(connection)


@pytest.mark.parametrize("action", ["CASCADE", "SET NULL", "NO ACTION"])
@pytest.mark.parametrize(
    ("level", "transactional_ddl"),
    [("READ COMMITTED", False), ("AUTOCOMMIT", False), ("SERIALIZABLE", True)],
)
def test_batch_migration_keeps_child_rows(
    engine: Engine, action: str, level: str, transactional_ddl: bool
) -> None:
    with engine.connect().execution_options(isolation_level=level) as connection:
        pooled = connection.connection.dbapi_connection
        create_tables(connection, action)
        migrate(connection, transactional_ddl=transactional_ddl)
    with engine.connect() as connection:
        assert connection.connection.dbapi_connection is pooled
        check_migrated(connection)


async def test_async_batch_migration_keeps_child_rows(aengine: AsyncEngine) -> None:
    async with aengine.connect() as connection:
        for step in (create_tables, migrate, check_migrated):
            await connection.run_sync(step)


def test_only_plain_drop_cascades_with_explicit_foreign_keys(engine: Engine) -> None:
    with engine.connect() as connection:
        connection.exec_driver_sql("PRAGMA foreign_keys = ON")
        create_tables(connection)
        migrate(connection)
        assert connection.exec_driver_sql("SELECT * FROM child").all() == [(1,)]
        Table("parent", MetaData()).drop(connection)
        assert connection.exec_driver_sql("SELECT * FROM child").all() == []


def test_alembic_drop_table_of_parent_is_rejected(engine: Engine) -> None:
    with engine.connect() as connection:
        create_tables(connection)
        with pytest.raises(IntegrityError):
            Operations(MigrationContext.configure(connection)).drop_table("parent")
        assert connection.exec_driver_sql("SELECT * FROM child").all() == [(1,)]


@pytest.mark.filterwarnings("ignore:Can't sort tables for DROP")
@pytest.mark.parametrize("cycle", ["none", "plain", "use_alter"])
def test_drop_all_drops_tables_with_rows(engine: Engine, cycle: str) -> None:
    metadata = MetaData()
    back = ForeignKey("child.id", ondelete="SET NULL", use_alter=cycle == "use_alter")
    parent = Table(
        "parent",
        metadata,
        Column("id", Integer, primary_key=True),
        Column("favorite", Integer, *([] if cycle == "none" else [back])),
    )
    child = Table(
        "child",
        metadata,
        Column("id", Integer, primary_key=True),
        Column("parent", ForeignKey("parent.id", ondelete="CASCADE")),
    )
    metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(parent.insert().values(id=1))
        connection.execute(child.insert().values(id=1, parent=1))
        connection.execute(parent.update().values(favorite=1))
    metadata.drop_all(engine)
    assert inspect(engine).get_table_names() == []


def test_drops_incompletely_described_tables(engine: Engine) -> None:
    with engine.connect() as connection:
        create_tables(connection)
        Table("child", MetaData(), Column("parent", ForeignKey("parent.id"))).drop(connection)
        connection.execute(DropTable(table("parent")))  # type: ignore[arg-type]
        assert inspect(connection).get_table_names() == []
