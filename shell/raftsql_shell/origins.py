"""Finds out which database a backup file belongs to, so that it doesn't replace another one.

A backup is a plain SQLite file, and doesn't record where it came from. The evidence is the manifest
that `raftsql backup --all` wrote beside the file, and the file's name.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Container
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from raftsql_common import routing
from raftsql_shell.formats import format_value
from raftsql_shell.output import CommandError

if TYPE_CHECKING:
    from raftsql_shell.admin import AdminClient

_MANIFESTS: Final = ("manifest.json", "manifest.json.age")


class Origin(NamedTuple):
    """Where and when a backup was taken. A field is empty if it is unknown."""

    cluster: str = ""
    database: str = ""
    time: str = ""

    def __str__(self) -> str:
        fields = (f"{name} {value or 'unknown'}" for name, value in self._asdict().items())
        return format_value(", ".join(fields), "")


def origin_of(file: str, read: Callable[[str], bytes], databases: Container[str]) -> Origin:
    """Return what is known about a backup file.

    Args:
        file: The name of the file, without its directory.
        read: Returns the contents of another file in that directory, or raises OSError. Only
            FileNotFoundError shows that there is no such file.
        databases: The databases of the cluster. A file that is named after one of them is assumed
            to belong to it.
    """
    stem = file.partition(".")[0]
    named = Origin(database="" if routing.name_error(stem) else stem)
    for name in _MANIFESTS:
        try:
            manifest = json.loads(read(name))
        except FileNotFoundError:
            continue
        except (OSError, ValueError):  # The manifest is unreadable, encrypted or damaged.
            return named
        # A file that lacks the expected keys is the manifest of some other program.
        with suppress(LookupError, TypeError):
            for database in manifest["databases"]:
                if database["file"] == file:
                    return Origin(manifest["cluster"], database["name"], database["time"])
                if database["name"] == stem:
                    return named
    return named if stem in databases else Origin()


def local_origin_of(path: Path, databases: Container[str]) -> Origin:
    """Return what is known about a local backup file, or about the target of a symbolic link."""
    modified = datetime.fromtimestamp(path.stat().st_mtime, UTC)
    time = f"{modified:%Y-%m-%d %H:%M:%S} UTC by the file's modification time"
    path = Path(os.path.realpath(path))
    origin = origin_of(path.name, lambda name: (path.parent / name).read_bytes(), databases)
    return origin._replace(time=origin.time or time)


def describe_restore(source: str, origin: Origin, admin: AdminClient) -> list[str]:
    """Return the lines that show the source and the target before a database is replaced."""
    target = f"database {admin.database} at {','.join(admin.address.nodes)}"
    return [f"source: {source} ({origin})", f"target: {target}"]


def check_origin(file: str, origin: Origin, database: str) -> None:
    """Raise CommandError if a file is known to belong to another database than `database`."""
    if origin.database not in ("", database):
        owner = format_value(origin.database, "")
        evidence = "its manifest" if origin.cluster else "its name"
        raise CommandError(
            f"{file} is a backup of the database {owner}, not of {database}, according to"
            f" {evidence}; nothing was changed. Put {owner} in the URL, or run `raftsql restore`"
            f" with --source-database {owner} to restore the file into another database"
        )
