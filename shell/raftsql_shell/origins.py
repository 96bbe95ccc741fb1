"""Shows and checks where a backup came from, before it replaces a database."""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import asdict

from raftsql_common.backup_label import Origin
from raftsql_shell.formats import format_value
from raftsql_shell.output import CommandError

if TYPE_CHECKING:
    from raftsql_shell.admin import AdminClient


def is_in_backup_directory(path: Path) -> bool:
    """Return whether a manifest of `raftsql backup --all` beside a local file lists that file."""
    with suppress(OSError):
        return f'"{path.name}"'.encode() in path.with_name("manifest.json").read_bytes()
    return False


def unlabeled_origin(file: str, databases: Container[str]) -> Origin:
    """Return what is known about a SQLite file without a label, given its path or URL.

    Editing a backup can remove its label. A file is therefore assumed to belong to the database
    that it is named after, if that is one of `databases` or if a manifest lists the file.
    """
    path = Path(file)
    name = path.name.partition(".")[0]
    database = name if name in databases or is_in_backup_directory(path) else ""
    if "://" in file:
        return Origin(database=database)
    modified = datetime.fromtimestamp(path.stat().st_mtime, UTC)
    time = f"{modified:%Y-%m-%d %H:%M:%S} UTC by the file's modification time"
    return Origin(database=database, time=time)


def describe_origin(origin: Origin) -> str:
    """Return one printable line with the cluster, the database and the time."""
    fields = (f"{name} {value or 'unknown'}" for name, value in asdict(origin).items())
    return format_value(", ".join(fields), "")


def describe_restore(source: str, origin: Origin, admin: AdminClient) -> list[str]:
    """Return the lines that show the source and the target before a database is replaced."""
    target = f"database {admin.database} at {','.join(admin.address.nodes)}"
    return [f"source: {source} ({describe_origin(origin)})", f"target: {target}"]


def check_origin(file: str, origin: Origin, database: str) -> None:
    """Raise CommandError if a file is known to belong to another database than `database`."""
    if origin.database not in ("", database):
        owner = format_value(origin.database, "")
        raise CommandError(
            f"{file} is a backup of the database {owner}, not of {database}; nothing was changed."
            f" To replace {database} with it, run `raftsql restore` with --source-database {owner}."
            f" To replace {owner}, put that name in the URL"
        )
