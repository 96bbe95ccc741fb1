"""`raftsql backup --all`, which copies every database and its users into a directory.

A directory's manifest describes intact files at every moment. All files are first written under
temporary names, and the manifest is stored after the files that it lists. To overwrite a backup,
the command stores the new one twice: under unused names, and then under the usual ones.

A database that can't be copied doesn't stop the others. The manifest records it as missing. Such a
backup never overwrites a complete one, and goes to a subdirectory instead.
"""

import argparse
import errno
import fcntl
import json
import os
import re
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from io import BytesIO
from pathlib import Path
from tempfile import gettempdir
from typing import Final

import msgspec
from msgspec.structs import replace

from raftsql.backup import encryption, files, manifest
from raftsql.backup.archive_format import ENCRYPTED_EXTENSION
from raftsql.backup.manifest import Manifest, SavedDatabase, SavedUser
from raftsql.cli.backup_files import download, local_path, write_backup
from raftsql.storage.files import Files
from raftsql_common.backup_label import FORMAT
from raftsql_common.routing import MAIN
from raftsql_shell.admin import AdminClient
from raftsql_shell.backup import check_target
from raftsql_shell.output import CommandError, pluralize
from raftsql_shell.reports import size_and_time

_EXTENSIONS: Final = {"": "", "gzip": ".gz", "zstd": ".zst"}

INCOMPLETE_DIRECTORY: Final = "incomplete"
"""The subdirectory for an incomplete backup, if the directory already has a backup."""

_BACKUP_FILE: Final = re.compile(r"[a-z0-9_-]+(\.new-[0-9a-f]{8})?\.db(?:\.gz|\.zst)?(?:\.age)?")
"""The name of a database's file. The group is set in the names that an overwrite stores first."""


def backup_all(main: AdminClient, options: argparse.Namespace) -> int:
    """Back up every database into the directory `options.file`, and return the exit code.

    Raises CommandError if a database is missing, after storing the others.
    """
    if options.sql or options.file == "-":
        raise CommandError("--all writes a directory of SQLite files; omit --sql, and don't use -")
    started = time.monotonic()
    destination = files.destination(options.file)
    cluster = main.leader()["cluster"] or ""  # This also finds the node that lists the databases.
    node = "" if options.node is None else main.address_of(options.node)
    if node:  # Listing the databases needs a quorum.
        others = main.other_databases(node)
    else:
        others = sorted({each["name"] for each in main.databases()} - {MAIN})
    extension = f".db{_EXTENSIONS[options.compression]}"
    extension += ENCRYPTED_EXTENSION if options.encrypt_to else ""
    # `main` is last, so that it has an admin if any other database has users.
    names = {name: name + extension for name in (*others, MAIN)}
    replaced = [*manifest.NAMES, *names.values()]
    if options.encrypt_to:  # An earlier plain copy would defeat the encryption.
        replaced += [f"{name}.db{suffix}" for name in names for suffix in _EXTENSIONS.values()]

    with ExitStack() as stack:
        stack.enter_context(_locked(destination))
        _check_cluster(options.file, cluster)
        _check_cluster(_incomplete_location(options.file), cluster)
        scratch = _prepare(destination, replaced, force=options.force)
        saved = []
        missing = {}
        written = {}
        for name, file in names.items():
            path = written[name] = stack.enter_context(files.temporary_file(scratch))
            try:
                saved.append(_save(main.for_database(name), node, path, file, options))
            except CommandError as error:
                missing[name] = str(error)
                path.unlink()  # The other databases may need the space.
        if not saved:
            raise CommandError(f"no backup was saved:{_list_reasons(missing)}")
        backup = Manifest(FORMAT, cluster, saved, missing)
        location = options.file
        if missing and any(file.name in replaced for file in destination.list_files()):
            location = _incomplete_location(location)
        _store(files.destination(location), backup, written, replaced, options.encrypt_to)
        if not missing:
            _delete_incomplete(files.destination(_incomplete_location(location)))
    _report(backup, location, time.monotonic() - started, options)
    if missing:
        kept = "" if location == options.file else f", and the one in {options.file} was kept"
        raise CommandError(
            f"the backup in {location} is INCOMPLETE{kept}:" + _list_reasons(missing)
        )
    return 0


@contextmanager
def _locked(destination: files.Destination) -> Iterator[None]:
    """Create a local directory, and keep other backups out of it. Object stores have no locks."""
    with ExitStack() as stack:
        if isinstance(destination, files.Directory):
            Files().make_directory(destination.path)
            descriptor = os.open(destination.path, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise CommandError(
                    f"another backup is writing to {destination}; wait until it has finished, or"
                    " choose another directory"
                ) from None
        yield


def _list_reasons(missing: dict[str, str]) -> str:
    return "".join(f"\n  {reason}" for reason in missing.values())


def _incomplete_location(location: str) -> str:
    return f"{location.rstrip('/')}/{INCOMPLETE_DIRECTORY}"


def _manifests_in(destination: files.Destination) -> list[str]:
    return [file.name for file in destination.list_files() if file.name in manifest.NAMES]


def _check_cluster(location: str, cluster: str) -> None:
    """Keep the scheduled backup of a new, empty cluster from overwriting that of a lost one."""
    name = manifest.NAMES[0]  # This command has no key for an encrypted manifest.
    if name not in _manifests_in(files.destination(location)):
        return
    with local_path(f"{location.rstrip('/')}/{name}") as path, suppress(files.BackupFileError):
        if (owner := manifest.decode_manifest(path.read_bytes(), name).cluster) != cluster:
            raise CommandError(
                f"{location} contains the backup of another cluster ({owner}), which may be its"
                " last copy; choose another directory, or move that backup away"
            )


def _prepare(destination: files.Destination, names: list[str], *, force: bool) -> Path:
    """Check that the files may be written, and return the directory for their temporary names."""
    existing = {file.name for file in destination.list_files()}
    if not force and (taken := [name for name in names if name in existing]):
        raise CommandError(
            f"{destination} already contains {taken[0]}; choose another directory, or use --force"
            " to overwrite the backup"
        )
    if not isinstance(destination, files.Directory):
        return Path(gettempdir())
    for name in names:
        check_target(destination.path / name, force=True)
    return destination.path


def _save(
    admin: AdminClient, node: str, target: Path, file: str, options: argparse.Namespace
) -> SavedDatabase:
    """Write the backup of one database to `target`, and return its entry in the manifest."""
    problem = f"cannot back up {admin.database}"
    try:
        if options.compression or options.encrypt_to:
            # The target directory of an encrypted backup must never contain plaintext.
            with files.temporary_file(Path(gettempdir())) as copy:
                received = download(admin, node, copy, options)
                with target.open("wb") as out:
                    write_backup(copy, out, options)
        else:
            received = download(admin, node, target, options)
        accounts = admin.export_users(node)
    except CommandError as error:
        raise type(error)(f"{problem}: {error}") from error
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        raise CommandError(
            f"{problem}: not enough disk space in {target.parent} or in {gettempdir()}"
        ) from error
    users = msgspec.convert(accounts, list[SavedUser])
    index = received.index
    size = received.size_bytes
    digest = received.digest.hex()
    return SavedDatabase(admin.database, file, index, size, digest, users)


def _store(
    destination: files.Destination,
    backup: Manifest,
    written: dict[str, Path],
    replaced: list[str],
    recipients: list[str],
) -> None:
    """Store the databases' temporary files and the manifest.

    The `replaced` files are deleted, except those of a database that this backup lacks.
    """
    if isinstance(destination, files.Directory):
        Files().make_directory(destination.path)
    if _manifests_in(destination):
        mark = f".new-{secrets.token_hex(4)}."
        renamed = [replace(each, file=each.file.replace(".", mark, 1)) for each in backup.databases]
        for each in renamed:
            _put(destination, written[each.name], each.file)
        _put_manifest(destination, replace(backup, databases=renamed), recipients)
    for each in backup.databases:
        _put(destination, written[each.name], each.file)
    _put_manifest(destination, backup, recipients)
    saved = {each.name: each.file for each in backup.databases}
    unused = {file for file in replaced if file.partition(".")[0] in saved} - {*saved.values()}
    _delete(destination, lambda match: match[0] in unused or bool(match[1]))


def _put(destination: files.Destination, path: Path, name: str) -> None:
    """Store a file under `name`, and keep `path`. A hard link avoids a copy where possible."""
    if isinstance(destination, files.Directory):
        link = path.with_name(f"{path.name}-link")
        try:
            with suppress(OSError):
                os.link(path, link)
            if link.exists():
                files.publish(link, destination.path / name)
                return
        finally:
            link.unlink(missing_ok=True)
    destination.put(path, name)


def _put_manifest(destination: files.Destination, backup: Manifest, recipients: list[str]) -> None:
    """Store a plain or an encrypted manifest, and then delete one of the other kind."""
    content = manifest.encode_manifest(backup)
    with files.temporary_file(Path(gettempdir())) as path:
        with path.open("wb") as out:
            if recipients:
                encryption.encrypt(BytesIO(content), out, recipients)
            else:
                out.write(content)
        destination.put(path, manifest.NAMES[bool(recipients)])
    other = manifest.NAMES[not recipients]
    if other in _manifests_in(destination):
        destination.delete(other)


def _delete(destination: files.Destination, is_unused: Callable[[re.Match[str]], bool]) -> None:
    for file in destination.list_files():
        if (match := _BACKUP_FILE.fullmatch(file.name)) and is_unused(match):
            destination.delete(file.name)


def _delete_incomplete(destination: files.Destination) -> None:
    """Delete the incomplete backup in a subdirectory, which a complete one has superseded."""
    manifests = _manifests_in(destination)
    if not manifests:
        return
    _delete(destination, lambda _: True)
    for name in manifests:
        destination.delete(name)
    if isinstance(destination, files.Directory):
        with suppress(OSError):  # The operator has put other files there.
            destination.path.rmdir()


def _report(backup: Manifest, location: str, seconds: float, options: argparse.Namespace) -> None:
    saved = backup.databases
    if options.json:
        fields = ("name", "file", "index", "size_bytes", "digest")
        databases = [
            {field: getattr(each, field) for field in fields} | {"users": len(each.users)}
            for each in saved
        ]
        result = {"directory": location, "databases": databases, "missing": backup.missing}
        print(json.dumps(result | {"seconds": round(seconds, 3)}))
        return
    for each in saved:
        users = pluralize(len(each.users), "user")
        print(f"{each.name}: backed up through entry {each.index}, with {users}")
    amount = size_and_time(sum(each.size_bytes for each in saved), seconds)
    print(f"{location}: backed up {pluralize(len(saved), 'database')}, {amount}", flush=True)
