"""Alembic upgrades, downgrades, batch mode and failed migrations."""

from io import StringIO
from pathlib import Path

import pytest

pytest.importorskip("sqlalchemy")
pytest.importorskip("alembic")

from alembic import command
from alembic.autogenerate import compare_metadata
from alembic.config import Config
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import Column, Connection, Engine, Integer, MetaData, String, Table, inspect, text
from sqlalchemy.exc import DBAPIError, IntegrityError

from raftsql_common.request_options import TIMEOUT_PRAGMAS
from raftsql_driver.timeouts import MIGRATION_MS

pytestmark = [pytest.mark.e2e, pytest.mark.smoke]
METADATA = MetaData()
PERSON = Table(
    "person",
    METADATA,
    Column("id", Integer, primary_key=True),
    Column("login", String(40), nullable=False),
)
ENVIRONMENT = """
from alembic import context
from sqlalchemy import create_engine

engine = create_engine(
    context.config.get_main_option("sqlalchemy.url"), isolation_level="SERIALIZABLE"
)
with engine.connect() as connection:
    context.configure(
        connection=connection,
        target_metadata=context.config.attributes["metadata"],
        render_as_batch=True,
        transactional_ddl=True,
    )
    with context.begin_transaction():
        context.run_migrations()
engine.dispose()
"""
FIRST = """
import sqlalchemy as sa
from alembic import op

revision, down_revision = "1", None


def upgrade():
    op.create_table(
        "person",
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("name", sa.String(10)),
    )
    owner = sa.ForeignKey("person.id", ondelete="CASCADE")
    op.create_table("pet", sa.Column("owner", sa.Integer, owner))
    op.bulk_insert(sa.table("person", sa.column("name")), [{"name": "Ada"}, {"name": "Grace"}])
    op.execute("INSERT INTO pet VALUES(1)")


def downgrade():
    op.drop_table("pet")
    op.drop_table("person")
"""
SECOND = """
import sqlalchemy as sa
from alembic import op

revision, down_revision = "2", "1"


def upgrade():
    with op.batch_alter_table("person") as batch:
        batch.alter_column(
            "name", new_column_name="login", existing_type=sa.String(10), type_=sa.String(40),
            nullable=False,
        )
    with op.batch_alter_table("person") as batch:
        batch.create_unique_constraint("login_is_unique", ["login"])


def downgrade():
    with op.batch_alter_table("person") as batch:
        batch.drop_constraint("login_is_unique", type_="unique")
    with op.batch_alter_table("person") as batch:
        batch.alter_column(
            "login", new_column_name="name", existing_type=sa.String(40), type_=sa.String(10),
            nullable=True,
        )
"""
BROKEN = """
from alembic import op

revision, down_revision = "3", "2"


def upgrade():
    op.execute("CREATE TABLE half(a)")
    op.execute("CREATE TABLE half(a)")
"""


@pytest.fixture
def migrations(engine: Engine, tmp_path: Path) -> Config:
    (tmp_path / "versions").mkdir()
    (tmp_path / "env.py").write_text(ENVIRONMENT)
    (tmp_path / "versions" / "1_make.py").write_text(FIRST)
    (tmp_path / "versions" / "2_change.py").write_text(SECOND)
    config = Config()
    config.set_main_option("script_location", str(tmp_path))
    config.set_main_option("path_separator", "os")
    config.set_main_option("sqlalchemy.url", engine.url.render_as_string())
    config.attributes["metadata"] = METADATA
    return config


def columns(engine: Engine) -> dict[str, str]:
    return {column["name"]: str(column["type"]) for column in inspect(engine).get_columns("person")}


def version(engine: Engine) -> str | None:
    with engine.connect() as connection:
        return connection.scalar(text("SELECT version_num FROM alembic_version"))


def test_upgrade_and_downgrade_keep_rows(engine: Engine, migrations: Config) -> None:
    command.upgrade(migrations, "1")
    assert columns(engine) == {"id": "INTEGER", "name": "VARCHAR(10)"}
    command.upgrade(migrations, "2")
    assert columns(engine) == {"id": "INTEGER", "login": "VARCHAR(40)"}
    with engine.connect() as connection:
        assert connection.execute(text("SELECT login FROM person")).scalars().all() == [
            "Ada",
            "Grace",
        ]
        assert connection.execute(text("SELECT owner FROM pet")).scalars().all() == [1]
    assert inspect(engine).get_unique_constraints("person")[0]["name"] == "login_is_unique"
    command.downgrade(migrations, "1")
    assert columns(engine) == {"id": "INTEGER", "name": "VARCHAR(10)"}
    command.downgrade(migrations, "base")
    assert inspect(engine).get_table_names() == ["alembic_version"]
    assert version(engine) is None


def test_failed_migration_rolls_back(engine: Engine, migrations: Config, tmp_path: Path) -> None:
    (tmp_path / "versions" / "3_break.py").write_text(BROKEN)
    command.upgrade(migrations, "2")
    with pytest.raises(DBAPIError, match="already exists"):
        command.upgrade(migrations, "3")
    assert version(engine) == "2"
    assert not inspect(engine).has_table("half")


def test_autogenerate_detects_schema_changes(engine: Engine, migrations: Config) -> None:
    command.upgrade(migrations, "2")
    with engine.connect() as connection:
        differences = compare_metadata(MigrationContext.configure(connection), METADATA)
    assert [(operation, getattr(item, "name", "")) for operation, item, *_ in differences] == [
        ("remove_table", "pet"),
        ("remove_constraint", "login_is_unique"),
    ]


def test_migrations_raise_timeouts_until_connection_is_returned(engine: Engine) -> None:
    def current(connection: Connection) -> list[int]:
        return [connection.scalar(text(f"PRAGMA {name}")) for name in TIMEOUT_PRAGMAS]

    during: list[list[int]] = []

    def migrate(heads: object, context: MigrationContext) -> list[object]:
        assert context.connection is not None
        during.append(current(context.connection))
        return []

    for _ in range(2):  # The first run creates the version table, and the second one reads it.
        with engine.begin() as connection:
            assert max(current(connection)) < MIGRATION_MS
            MigrationContext.configure(connection, opts={"fn": migrate}).run_migrations()
    assert during == [[MIGRATION_MS] * 3] * 2


def test_changes_nullability_and_checks_without_batch_mode(engine: Engine) -> None:
    with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        op = Operations(MigrationContext.configure(connection))
        op.create_table("item", Column("price", Integer))
        op.execute("INSERT INTO item VALUES (5)")
        with pytest.raises(IntegrityError):
            op.create_check_constraint("cheap", "item", "price < 5")
        op.alter_column("item", "price", nullable=False)
        op.create_check_constraint("positive", "item", "price > 0")
        op.create_check_constraint("small", "item", "price < 9")
        with op.batch_alter_table("item", recreate="always"):
            pass  # A later rebuild must keep the constraints.
        inserts = [f"INSERT INTO item VALUES ({price})" for price in ("NULL", 0, 9)]
        for insert in inserts:
            with pytest.raises(IntegrityError):
                op.execute(insert)
        op.alter_column("item", "price", nullable=True)
        op.drop_constraint("positive", "item", type_="check")
        op.drop_constraint("small", "item")
        for insert in inserts:
            op.execute(insert)
        with pytest.raises(NotImplementedError, match="batch mode"):
            op.create_unique_constraint("once", "item", ["price"])


def offline_sql(url: str, check: str = "price > 0") -> str:
    output = StringIO()
    context = MigrationContext.configure(url=url, opts={"as_sql": True, "output_buffer": output})
    Operations(context).create_check_constraint("valid", "item", check)
    return output.getvalue()


def test_only_raftsql_dialects_add_checks_with_alter_table() -> None:
    for url in ("raftsql://", "raftsql+aio://", "sqlite+raftsql://"):
        assert "ADD CONSTRAINT valid" in offline_sql(url)
    with pytest.raises(NotImplementedError):
        offline_sql("sqlite://")


@pytest.mark.parametrize(
    "value", ["date('now')", "date()", "UNIXEPOCH ( )", "strftime('%Y')", "CURRENT_DATE"]
)
def test_volatile_check_needs_batch_mode(value: str) -> None:
    assert "ADD CONSTRAINT" in offline_sql("raftsql://", "date(a) <= strftime('%F', b)")
    with pytest.raises(NotImplementedError, match="batch mode"):
        offline_sql("raftsql://", f"a <= {value}")
