"""Test databases. A cluster has one database, so each is a cluster of its own.

Without `TEST["NAME"]` the tests start one: a single node in a temporary folder, which ends with
them. `TEST["NAME"]` names a cluster that runs already. It is emptied only if it holds nothing, or
carries the mark of an earlier test run.
"""

from __future__ import annotations

import atexit
import os
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.db.backends.base.creation import BaseDatabaseCreation

from raftsql_driver.testing import CLEAN_SECONDS_MAX, clean, is_clean, one_node

MARK: Final = int.from_bytes(b"test")
"""The `application_id` of a database that may be emptied."""


class DatabaseCreation(BaseDatabaseCreation):
    """Makes and removes the test databases of a connection."""

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self._clusters: dict[str, ExitStack] = {}
        """The clusters that were started here, by URL."""

    def test_db_signature(self) -> tuple[str, ...]:
        """Identify a test database: aliases share it if they have the same `TEST["NAME"]`."""
        settings = self.connection.settings_dict
        return settings["ENGINE"], settings["TEST"]["NAME"] or self.connection.alias

    def _get_test_db_name(self) -> str:
        name: str | None = self.connection.settings_dict["TEST"]["NAME"]
        return name or next(iter(self._clusters), None) or self._start()

    def _start(self) -> str:
        """Start a cluster that ends with this process, or before; return its URL."""
        process, stack = os.getpid(), ExitStack()
        url = stack.enter_context(one_node(Path(stack.enter_context(TemporaryDirectory()))))
        self._clusters[url] = stack
        atexit.register(lambda: stack.close() if os.getpid() == process else None)
        return url

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> str:
        url = self._get_test_db_name()
        with closing(self._connect(url)) as connection:
            (mark,) = connection.execute("PRAGMA application_id").fetchone()
            if mark != MARK:
                if not is_clean(connection):
                    raise ImproperlyConfigured(
                        f"the database at {connection.node} has tables, and was not made by a test "
                        "run: name an empty cluster in TEST, or none at all to have one started"
                    )
                connection.execute(f"PRAGMA application_id = {MARK}")
            elif not keepdb:
                clean(connection)
        return url

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        cluster = self._clusters.pop(test_database_name, None)
        if cluster is not None:
            cluster.close()
            return
        with closing(self._connect(test_database_name)) as connection:
            clean(connection)
            connection.execute("PRAGMA application_id = 0")

    def _clone_test_db(self, suffix: str, verbosity: int, keepdb: bool = False) -> None:
        """Start one more cluster, with the same rows, for a process of `test --parallel`."""
        settings = self.connection.settings_dict
        url = self._start()
        with closing(self._connect(settings["NAME"])) as source, closing(self._connect(url)) as to:
            to.execute("PRAGMA foreign_keys = OFF")
            to.executescript("\n".join(source.iterdump()), timeout=CLEAN_SECONDS_MAX)
        settings["TEST"].setdefault("CLONES", {})[str(suffix)] = url

    def get_test_db_clone_settings(self, suffix: str) -> dict[str, Any]:
        settings: dict[str, Any] = self.connection.settings_dict
        return settings | {"NAME": settings["TEST"]["CLONES"][str(suffix)]}

    def _connect(self, url: str) -> Any:
        params = self.connection.get_connection_params()
        return self.connection.get_new_connection(params | {"url": url})
