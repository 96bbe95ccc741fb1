"""Databases for tests of programs: clusters of one node that end with the tests, and clean ones.

pytest's fixtures and Django's test runner use them. A cluster needs `raftsql[server]`.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftsql_driver.connection import Connection


@contextmanager
def one_node(folder: Path) -> Iterator[str]:
    """Run a cluster of one node in this folder, and yield its URL."""
    command = [
        sys.executable, "-P", "-m", "raftsql", "up",
        "--nodes", "1", "--port", "0", "--data-dir", str(folder),
    ]  # fmt: skip
    with (
        (folder / "up.log").open("w+") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True) as cluster,
    ):
        assert cluster.stdout is not None
        try:
            url = cluster.stdout.readline().strip()
            if not url:
                cluster.wait()
                log.seek(0)
                raise RuntimeError(f"no cluster for the tests: {log.read().strip()}")
            yield url
        finally:
            cluster.terminate()


CLEAN_SECONDS_MAX: Final = 300.0
"""SQLite reads the schema again after each of hundreds of tables."""

_USER_OBJECTS: Final = "FROM sqlite_schema WHERE name NOT LIKE 'sqlite\\_%' ESCAPE '\\'"


def is_clean(connection: Connection) -> bool:
    """Return whether the database has no tables."""
    return connection.execute(f"SELECT 1 {_USER_OBJECTS}").fetchone() is None


def clean(connection: Connection) -> None:
    """Drop everything that tests have made."""
    connection.execute("PRAGMA foreign_keys = off")
    # A virtual table takes its other tables along, and a table its indexes and triggers.
    for kind in ("type = 'view'", "sql LIKE 'CREATE VIRTUAL%'", "type = 'table'"):
        found = connection.execute(
            f"SELECT type, replace(name, '\"', '\"\"') {_USER_OBJECTS} AND {kind}"
        ).fetchall()
        script = "".join(f'DROP {type_} "{name}";' for type_, name in found)
        connection.executescript(script, timeout=CLEAN_SECONDS_MAX)
    connection.execute("PRAGMA user_version = 0")
