"""Django's migrations and flush on tables that other tables reference."""

from typing import TYPE_CHECKING

import pytest

pytest.importorskip("django")

from django.core.management import call_command

if TYPE_CHECKING:
    from django.db.backends.base.base import BaseDatabaseWrapper

pytestmark = pytest.mark.e2e


def test_migrations_and_flush_work_with_cascading_child_rows(database: BaseDatabaseWrapper) -> None:
    call_command("migrate", "auth", "0001", verbosity=0)
    with database.cursor() as cursor:
        cursor.execute("CREATE TABLE note(owner REFERENCES auth_group(id) ON DELETE CASCADE)")
        cursor.execute("INSERT INTO auth_group VALUES (1, 'staff')")
        cursor.execute("INSERT INTO note VALUES (1)")
        call_command("migrate", verbosity=0)  # A later migration rebuilds auth_group.
        assert cursor.execute("SELECT * FROM note").fetchall() == [(1,)]
        call_command("flush", interactive=False, verbosity=0)
        assert cursor.execute("SELECT * FROM auth_group").fetchall() == []
        call_command("migrate", "auth", "zero", verbosity=0)
    assert "auth_group" not in database.introspection.table_names()
