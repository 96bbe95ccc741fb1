"""Creates and destroys Django's test databases.

By default, each test database is a separate cluster, so tests need no permissions on the real one.
The test runner starts a single node in a temporary directory and stops it afterwards.
`TEST["NAME"]` selects an existing database instead. To protect real data, that database must be
empty or carry the marker of an earlier test run.
"""

from __future__ import annotations

import atexit
import os
import re
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.db.backends.base.creation import BaseDatabaseCreation

from raftsql_driver.conninfo import parse
from raftsql_driver.testing import RESET_TIMEOUT_S, clean, is_clean, single_node_cluster

TEST_APPLICATION_ID: Final = int.from_bytes(b"test")
"""The `application_id` that marks a database as a test database. The test runner may drop the
tables of a marked database."""

_DERIVED_NAME: Final = re.compile(r"^test_|_gw\d+$")
"""A pattern for the `TEST["NAME"]` values that pytest-django derives from the configured URL, to
give each parallel process its own database. A derived name doesn't refer to any cluster."""


class DatabaseCreation(BaseDatabaseCreation):
    """Creates and destroys the test databases of a connection."""

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self._clusters: dict[str, ExitStack] = {}
        """The clusters that this object has started, by URL."""

    @property
    def _configured_url(self) -> str | None:
        """The URL of the existing cluster to use, or None to start a temporary cluster."""
        name: str | None = self.connection.settings_dict["TEST"]["NAME"]
        return None if name and _DERIVED_NAME.search(name) else name

    def test_db_signature(self) -> tuple[str, ...]:
        """Return a key that identifies the test database.

        Aliases that have the same `TEST["NAME"]` share a test database.
        """
        return self.connection.settings_dict[
            "ENGINE"
        ], self._configured_url or self.connection.alias

    def _get_test_db_name(self) -> str:
        return self._configured_url or next(iter(self._clusters), None) or self._start()

    def _start(self) -> str:
        """Start a cluster and return its URL. The cluster stops when this process exits."""
        process, stack = os.getpid(), ExitStack()
        url = stack.enter_context(
            single_node_cluster(Path(stack.enter_context(TemporaryDirectory())))
        )
        self._clusters[url] = stack
        atexit.register(lambda: stack.close() if os.getpid() == process else None)
        return url

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> str:
        self._disable_local_reads()
        url = self._get_test_db_name()
        with closing(self._connect(url)) as connection:
            (application_id,) = connection.execute("PRAGMA application_id").fetchone()
            if application_id != TEST_APPLICATION_ID:
                if not is_clean(connection):
                    raise ImproperlyConfigured(
                        f"cannot use {parse(url)} as a test database: it has tables that"
                        ' were not created by a test run; set TEST["NAME"] to an empty database, or'
                        " remove that setting to start a temporary cluster"
                    )
                connection.execute(f"PRAGMA application_id = {TEST_APPLICATION_ID}")
            elif not keepdb:
                clean(connection)
        return url

    def set_as_test_mirror(self, primary_settings_dict: dict[str, Any]) -> None:
        self._disable_local_reads()
        super().set_as_test_mirror(primary_settings_dict)

    def _disable_local_reads(self) -> None:
        """Remove the `replica` option, whose directory doesn't belong to the test cluster."""
        self.connection.settings_dict["OPTIONS"].pop("replica", None)

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        cluster = self._clusters.pop(test_database_name, None)
        if cluster is not None:
            cluster.close()
            return
        with closing(self._connect(test_database_name)) as connection:
            clean(connection)
            connection.execute("PRAGMA application_id = 0")

    def _clone_test_db(self, suffix: str, verbosity: int, keepdb: bool = False) -> None:
        """Start another cluster with a copy of the data, for one worker of `test --parallel`."""
        settings = self.connection.settings_dict
        url = self._start()
        with (
            closing(self._connect(settings["NAME"])) as source,
            closing(self._connect(url)) as target,
        ):
            target.execute("PRAGMA foreign_keys = OFF")
            target.executescript("\n".join(source.iterdump()), timeout=RESET_TIMEOUT_S)
        settings["TEST"].setdefault("CLONES", {})[str(suffix)] = url

    def get_test_db_clone_settings(self, suffix: str) -> dict[str, Any]:
        settings: dict[str, Any] = self.connection.settings_dict
        return settings | {"NAME": settings["TEST"]["CLONES"][str(suffix)]}

    def _connect(self, url: str) -> Any:
        params = self.connection.get_connection_params()
        return self.connection.get_new_connection(params | {"url": url})
