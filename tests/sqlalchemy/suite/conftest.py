"""Loads SQLAlchemy's pytest plugin.

The plugin requires a separate pytest run for this directory.
"""

from typing import Any

import pytest

pytest.register_assert_rewrite("sqlalchemy.testing.assertions")

from sqlalchemy.testing.plugin import pytestplugin  # noqa: E402
from sqlalchemy.testing.plugin.pytestplugin import *  # noqa: E402, F403


def _disable_foreign_keys(connection: Any, record: Any) -> None:
    """Disable foreign key enforcement, as sqlite3 does by default.

    Some tests reference columns that are not unique, which SQLite rejects if enforcement is on.
    """
    connection.execute("PRAGMA foreign_keys = OFF")


def pytest_sessionstart(session: pytest.Session) -> None:
    """Set up the dialect and the second schema, which some tests use unconditionally.

    On plain SQLite, SQLAlchemy attaches a database for this schema. On a cluster, `main` serves as
    the second schema.
    """
    from sqlalchemy.dialects.sqlite.provision import _upsert
    from sqlalchemy.testing import provision

    if "sqlite+raftsql:" in str(session.config.getoption("dburi")):
        for hook in vars(provision).values():
            if isinstance(hook, provision.register):
                hook.fns.pop("sqlite", None)  # This hook attaches and deletes files.
    provision.upsert.for_db("raftsql", "sqlite")(_upsert)
    pytestplugin.pytest_sessionstart(session)
    from sqlalchemy import event, testing
    from sqlalchemy.testing import config

    from raftsql_driver.sqlalchemy.dialect import RaftsqlDialect, RaftsqlPool

    for database_config in config.Config.all_configs():
        if isinstance(database_config.db.dialect, RaftsqlDialect):
            event.listen(RaftsqlPool, "connect", _disable_foreign_keys)
            database_config.db.dispose()
            database_config.test_schema = "main"
            database_config.set_as_current(database_config, testing)
