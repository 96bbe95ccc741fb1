"""Starts, selects and resets the databases for an application's tests.

The pytest fixtures and the Django test runner use this module. Starting a cluster requires
`raftsql[server]`.
"""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from raftsql_driver.conninfo import (
    TARGET_OPTIONS,
    URL_VARIABLE,
    ConnInfo,
    changed_options,
    parse,
    to_url,
)
from raftsql_driver.errors import ProgrammingError
from raftsql_driver.redirect import hook, mapping
lazy from raftsql_driver.connection.blocking import Connection

PAUSE_TIMEOUT_MS: Final = 3_600_000
"""The transaction timeouts of a test cluster, in milliseconds. The long timeouts keep a transaction
open while its test is paused in a debugger."""


@contextmanager
def single_node_cluster(directory: Path) -> Iterator[str]:
    """Run a single-node cluster in `directory`, and yield its URL."""
    command = [
        sys.executable, "-P", "-m", "raftsql", "up",
        "--nodes", "1", "--port", "0", "--data-dir", str(directory),
    ]  # fmt: skip
    environment = {
        "RAFTSQL_TRANSACTION_TIMEOUT_MS": str(PAUSE_TIMEOUT_MS),
        "RAFTSQL_IDLE_TRANSACTION_TIMEOUT_MS": str(PAUSE_TIMEOUT_MS),
        **os.environ,
    }
    with (
        (directory / "up.log").open("w+") as log,
        subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=log, env=environment, text=True
        ) as cluster,
    ):
        assert cluster.stdout is not None
        try:
            url = cluster.stdout.readline().strip()
            if not url:
                cluster.wait()
                log.seek(0)
                raise RuntimeError(f"cannot start the test cluster: {log.read().strip()}")
            yield url
        finally:
            cluster.terminate()


def without_target(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that only affect a connection's behavior, such as its isolation level."""
    return {name: value for name, value in options.items() if name not in TARGET_OPTIONS}


@contextmanager
def diverted(test_url_for: Callable[[ConnInfo], str]) -> Iterator[None]:
    """Make RAFTSQL_URL and every redirect lead to a test database, also in child processes."""

    def divert(url: str | None) -> str:
        real = ConnInfo(nodes=())
        with suppress(ProgrammingError):  # Tests don't need a valid RAFTSQL_URL.
            real = parse(url)
        return to_url(parse(test_url_for(real), without_target(changed_options(real))))

    redirects, variable = hook.installed(), os.environ.get(URL_VARIABLE)
    mapping.apply({path: divert(url) for path, url in redirects.items()})
    os.environ[URL_VARIABLE] = divert(None)
    try:
        yield
    finally:
        mapping.apply(redirects)
        os.environ.pop(URL_VARIABLE, None)
        if variable is not None:
            os.environ[URL_VARIABLE] = variable


RESET_TIMEOUT_S: Final = 300.0
"""The timeout for resetting a database, in seconds. SQLite reloads the schema after each DROP
TABLE, which is slow if there are hundreds of tables."""

_USER_OBJECTS: Final = "FROM sqlite_schema WHERE name NOT LIKE 'sqlite\\_%' ESCAPE '\\'"


def is_clean(connection: Connection) -> bool:
    """Return whether the database has no tables."""
    return connection.execute(f"SELECT 1 {_USER_OBJECTS}").fetchone() is None


def clean(connection: Connection) -> None:
    """Drop all tables and views, and reset `user_version`."""
    connection.execute("PRAGMA foreign_keys = off")
    # Dropping a virtual table also drops its shadow tables, so virtual tables come first.
    for kind in ("type = 'view'", "sql LIKE 'CREATE VIRTUAL%'", "type = 'table'"):
        objects = connection.execute(
            f"SELECT type, replace(name, '\"', '\"\"') {_USER_OBJECTS} AND {kind}"
        ).fetchall()
        script = "".join(f'DROP {type_} "{name}";' for type_, name in objects)
        connection.executescript(script, timeout=RESET_TIMEOUT_S)
    connection.execute("PRAGMA user_version = 0")
