"""Shows and checks where a backup came from, before it replaces a database."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, TYPE_CHECKING

from msgspec.structs import asdict

from raftsql_common.backup_label import Origin, read_label
from raftsql_common.routing import MAIN
from raftsql_shell.formats import format_value
from raftsql_shell.output import CommandError

if TYPE_CHECKING:
    from raftsql_shell.admin import AdminClient


def checked_origin(
    file: IO[bytes],
    name: str,
    admin: AdminClient,
    *,
    database: str | None = None,
    cluster: str | None = None,
) -> Origin:
    """Return the origin of a newly opened file, whose path or URL is `name`.

    Raises CommandError unless the file may replace the database of `admin`. `database` and
    `cluster` are what the operator has said about the file.
    """
    origin = read_label(file) or _unlabeled_origin(name, admin)
    _check_database(name, origin, database or admin.database)
    check_cluster(name, origin, cluster)
    if cluster is None:
        check_foreign_main(origin, admin)
    return origin


def is_in_backup_directory(path: Path) -> bool:
    """Return whether a manifest of `raftsql backup --all` beside a local file lists that file."""
    with suppress(OSError):
        return f'"{path.name}"'.encode() in path.with_name("manifest.json").read_bytes()
    return False


def _unlabeled_origin(file: str, admin: AdminClient) -> Origin:
    """Return what is known about a SQLite file without a label, given its path or URL.

    Editing a backup can remove its label. A file is therefore assumed to belong to the database
    that it is named after, if the cluster has that database or if a manifest lists the file.
    """
    path, databases = Path(file), [MAIN, *admin.other_databases()]
    if admin.database != MAIN:
        with suppress(CommandError):  # The account might have no access to `main`.
            databases += admin.main.other_databases()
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


def _check_database(file: str, origin: Origin, database: str) -> None:
    """Raise CommandError if a file is known to belong to another database than `database`."""
    if origin.database not in ("", database):
        owner = format_value(origin.database, "")
        raise CommandError(
            f"{file} is a backup of the database {owner}, not of {database}; nothing was changed."
            f" To replace {database} with it, run `raftsql restore` with --source-database {owner}."
            f" To replace {owner}, put that name in the URL"
        )


def check_cluster(source: str, origin: Origin, expected: str | None) -> None:
    """Raise CommandError if the operator has named a cluster that the source is not from."""
    if expected not in (None, origin.cluster):
        actual = format_value(origin.cluster or "unknown", "")
        raise CommandError(
            f"the cluster of {source} is {actual}, not {expected}; nothing was changed"
        )


def check_foreign_main(origin: Origin, admin: AdminClient) -> None:
    """Raise CommandError if another cluster's `main` may be meant for another database here."""
    if origin.cluster and origin.database == admin.database == MAIN:
        target = admin.leader()
        if target["databases"] and target["cluster"] != origin.cluster:
            raise CommandError(
                "the source is main of another cluster, which may be a branch of any database"
                " here; nothing was changed. To replace main with it, run `raftsql restore` with"
                f" --cluster {format_value(origin.cluster, '')}. To replace another database, put"
                " its name in the URL, and restore the single file with --source-database main"
            )
