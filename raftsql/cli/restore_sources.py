"""Turns a backup directory or an archive into checked local files, for `raftsql restore --all`.

Nothing in this module changes the cluster.
"""

from __future__ import annotations

import argparse
import errno
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from io import BytesIO
from pathlib import Path
from tempfile import gettempdir
from typing import NamedTuple

import apsw
import msgspec
from blake3 import blake3

from raftsql.auth import secret
from raftsql.backup import encryption, files, manifest
from raftsql.backup.archive import ENCRYPTED_EXTENSION, ArchiveError, PointInTime
from raftsql.backup.manifest import Manifest, SavedDatabase, SavedUser
from raftsql.cli.archive import (
    Now,
    OpenArchive,
    Rebuilt,
    archived_databases,
    check_owner,
    check_unambiguous,
    list_clusters,
    location_of,
    open_archive,
    rebuilt_backup,
    wait_until_archived,
)
from raftsql.cli.backup_files import decrypted, local_path, note
from raftsql.engine.files import restore
from raftsql.sql.access import Access
from raftsql_common.backup_label import Origin, read_label
from raftsql_common.routing import MAIN
from raftsql_shell.admin import AdminClient
from raftsql_shell.backup import check_closed
from raftsql_shell.origins import check_cluster
from raftsql_shell.output import CommandError, Progress, reason


class Source(NamedTuple):
    """One database that is ready to be restored."""

    path: Path
    """A plain SQLite file."""
    users: list[SavedUser]
    label: str
    """The file or the point in time that the data comes from, for display."""
    origin: Origin
    required_login: bool

    @property
    def name(self) -> str:
        return self.origin.database


def from_directory(stack: ExitStack, options: argparse.Namespace) -> list[Source]:
    """Return the databases of a backup directory. `stack` deletes the temporary files."""
    backup = _read_manifest(options)
    check_cluster(options.file, Origin(backup.cluster), options.cluster)
    _check_selection(backup.names, options)
    if missing := [name for name in backup.missing if _is_selected(name, options)]:
        saved = ", ".join(database.name for database in backup.databases)
        raise CommandError(
            f"{options.file} is an incomplete backup that lacks {', '.join(missing)}, so nothing"
            f" was changed; select some of the other databases ({saved}) with --only or --exclude"
        )
    sources = []
    for database in backup.databases:
        if _is_selected(database.name, options):
            with _reading(database.name, options):
                sources.append(_unpack(stack, backup, database, options))
    return sources


def _read_manifest(options: argparse.Namespace) -> Manifest:
    directory, destination = options.file.rstrip("/"), files.destination(options.file)
    if isinstance(destination, files.Directory) and not destination.path.is_dir():
        raise CommandError(
            f"no such directory: {directory}; to restore one file, omit --all and --only"
        )
    names = [file.name for file in destination.list_files()]
    name = next((name for name in manifest.NAMES if name in names), None)
    if name is None and list_clusters(directory):
        raise CommandError(
            f"{directory} is an archive; restore it with --at now --from {directory}"
        )
    if name is None:
        raise CommandError(
            f"{directory} has no {manifest.NAMES[0]}, so it is not a complete backup; use a"
            " directory for which `raftsql backup --all` has succeeded"
        )
    location = f"{directory}/{name}"
    with local_path(location) as path:
        data = path.read_bytes()
    if name.endswith(ENCRYPTED_EXTENSION):  # Decrypted in memory, because it contains secrets.
        plaintext, identities = BytesIO(), encryption.read_identities(options.identity)
        encryption.decrypt(BytesIO(data), plaintext, identities, location)
        data = plaintext.getvalue()
    return manifest.decode_manifest(data, location)


def _unpack(
    stack: ExitStack, backup: Manifest, database: SavedDatabase, options: argparse.Namespace
) -> Source:
    location = f"{options.file.rstrip('/')}/{database.file}"
    path = stack.enter_context(local_path(location))
    path = stack.enter_context(decrypted(path, location, options))
    path = stack.enter_context(files.decompressed_path(path))
    check_closed(path)
    digest = blake3()
    with path.open("rb") as file:
        while data := file.read(files.PART_BYTES):
            digest.update(data)
        file.seek(0)
        label = read_label(file) or Origin()
    if digest.hexdigest() != database.digest:
        raise CommandError(
            f"{location} does not match the manifest, so it is damaged or from another backup"
        )
    _inspect(path)
    origin = Origin(backup.cluster, database.name, label.time)
    # The admins of `main` close every database, including one without users of its own.
    required_login = MAIN in backup.missing or any(each.users for each in backup.databases)
    return Source(path, database.users, location, origin, required_login)


def from_archive(stack: ExitStack, main: AdminClient, options: argparse.Namespace) -> list[Source]:
    """Rebuild the databases that existed at `options.at`. `stack` deletes the temporary files."""
    root = _open_root(main, options)
    with _reading(MAIN, options):
        first, rebuilt = _rebuild(stack, root.cluster, root, options.at)
    names = [entry.name for entry in rebuilt.databases]
    _check_selection([MAIN, *names], options)
    # The archive of `main` may have ended early, and would then lack the newest databases.
    others = [
        e.name for e in archived_databases(root.location) if e.id not in rebuilt.catalog.dropped
    ]
    if unknown := sorted(set(others) - set(names)):
        note(
            f"the archive also contains {', '.join(unknown)}, which main did not list at that time"
            " and which is therefore left out"
        )
    sources = [first] if _is_selected(MAIN, options) else []
    for entry in rebuilt.databases:
        if _is_selected(entry.name, options):
            with _reading(entry.name, options):
                opened = open_archive(location_of(root.location, entry), entry.id, options)
                sources.append(_rebuild(stack, root.cluster, opened, options.at)[0])
    return sources


def _open_root(main: AdminClient, options: argparse.Namespace) -> OpenArchive:
    """Open the archive of `main`."""
    leader, location, cluster = main.leader(), options.source, options.cluster
    own, is_now = leader["cluster"], isinstance(options.at, Now)
    if location is None:
        if not leader.get("archive"):
            raise CommandError("the cluster has no archive; specify an archive with --from")
        location = leader["archive"]["destination"]
        check_unambiguous(location, options)
        cluster = cluster or own
    elif cluster is None and len(clusters := list_clusters(location)) == 1:
        (cluster,) = clusters
    check_owner(location, MAIN)
    if cluster == own:
        if is_now or options.source is not None:
            note(
                "this is the cluster's own archive; for a lost cluster, check --from and --cluster"
            )
        for database in main.call("ListDatabases")["databases"]:
            if database["name"] == MAIN or _is_selected(database["name"], options):
                wait_until_archived(main.for_database(database["name"]), options.at)
    return open_archive(location, cluster, options)


def _rebuild(
    stack: ExitStack, cluster: str, opened: OpenArchive, at_ms: int
) -> tuple[Source, Rebuilt]:
    archive = opened.archive
    point = archive.point_at_time(at_ms)
    rebuilt = stack.enter_context(rebuilt_backup(archive, point, Path(gettempdir())))
    _inspect(rebuilt.path)
    users = _decrypt_users(rebuilt.access, opened)
    required_login = rebuilt.access.is_enabled or _had_users_later(opened, point)
    label, origin = f"the archived state at {point}", opened.origin_at(point)
    origin = msgspec.structs.replace(origin, cluster=cluster)
    return Source(rebuilt.path, users, label, origin, required_login), rebuilt


def _had_users_later(opened: OpenArchive, point: PointInTime) -> bool:
    """Return whether the newest segment after `point` lists users, or is unreadable."""
    later = [segment for segment in opened.archive.segments if segment.last > point.entry]
    try:
        return bool(later and opened.archive.read(later[-1]).users)
    except (ArchiveError, encryption.DecryptionError):
        return True


def _decrypt_users(access: Access, opened: OpenArchive) -> list[SavedUser]:
    users = [user for user in access.users.values() if not user.inherited]
    if not users:
        return []
    if opened.key is None:
        raise CommandError(
            "the passwords can't be decrypted without the archive key; pass --archive-key-file."
            " If the key is lost, restore each database without --all, and add its users again"
        )
    keys, saved = opened.archive.password_keys(opened.cluster, opened.key), []
    for user in users:
        try:
            verifier = secret.decrypt_with(keys, user.secret, user.name)
        except secret.DecryptionError:
            raise CommandError(
                f"cannot decrypt the password of user {user.name}: a .key file in"
                f" {opened.location} is missing or damaged, or needs another --identity"
            ) from None
        tables = {table: role.name.lower() for table, role in user.tables.items()}
        fields = {"name": user.name, "role": user.role.name.lower(), "tables": tables}
        saved.append(msgspec.convert(fields | {"verifier": verifier}, SavedUser))
    return saved


def _is_selected(name: str, options: argparse.Namespace) -> bool:
    return name in options.only if options.only else name not in options.exclude


def _check_selection(names: list[str], options: argparse.Namespace) -> None:
    for name in options.only:
        if name not in names:
            raise CommandError(f"cannot restore {name}: the backup has only {', '.join(names)}")
    for name in options.exclude:
        if name == MAIN:
            raise CommandError("cannot exclude main, which has the admins of all databases")
        if name not in names:
            raise CommandError(f"cannot exclude {name}: the backup has no such database")


def _inspect(path: Path) -> None:
    """Run the leader's checks now, so that no file is rejected after another was restored."""
    with Progress() as progress:
        progress.show("checking the file")
        problems = restore.inspect(path)
    if problems:
        raise CommandError("; ".join(f"{each.location}: {each.reason}" for each in problems))


@contextmanager
def _reading(name: str, options: argparse.Namespace) -> Iterator[None]:
    """Name the database in any error."""
    problem = f"cannot restore {name}, so nothing was changed"
    if not _is_selected(name, options):
        problem = f"cannot read the list of databases from {name}, so nothing was changed"
    can_exclude = name != MAIN and not options.only
    hint = f"\nTo restore the other databases, add --exclude {name}" if can_exclude else ""
    try:
        yield
    except (CommandError, ArchiveError, encryption.DecryptionError, apsw.Error, OSError) as error:
        if _is_disk_full(error):
            raise CommandError(
                f"{problem}: not enough disk space in {gettempdir()}; set TMPDIR to a directory"
                " with room for all databases"
            ) from error
        raise CommandError(f"{problem}: {reason(error)}{hint}") from error
    except files.decompression_errors() as error:
        raise CommandError(f"{problem}: its file is truncated or damaged: {error}{hint}") from error


def _is_disk_full(error: BaseException | None) -> bool:
    if error is None:
        return False
    is_full = isinstance(error, apsw.FullError) or getattr(error, "errno", 0) == errno.ENOSPC
    return is_full or _is_disk_full(error.__cause__)
