"""`raftsql backup --all`, which copies every database and its users into a directory.

All files are first written under temporary names. Only then is an old manifest deleted, and the new
one is stored last. A directory therefore has a manifest only while it holds a complete backup.
"""

from __future__ import annotations

import argparse
import errno
import json
import time
from contextlib import ExitStack
from io import BytesIO
from pathlib import Path
from tempfile import gettempdir
from typing import Final

from raftsql.backup import encryption, files, manifest
from raftsql.backup.archive import ENCRYPTED_EXTENSION
from raftsql.backup.manifest import SavedDatabase, SavedUser
from raftsql.cli.backup_files import download, size_and_time, write_backup
from raftsql.storage.files import Files
from raftsql_common.routing import MAIN
from raftsql_shell.admin import AdminClient
from raftsql_shell.backup import check_target, check_unencrypted_name
from raftsql_shell.output import CommandError, pluralize

_EXTENSIONS: Final = {"": "", "gzip": ".gz", "zstd": ".zst"}


def backup_all(main: AdminClient, options: argparse.Namespace) -> int:
    """Back up every database into the directory `options.file`, and return the exit code."""
    if options.sql or options.file == "-":
        raise CommandError("--all writes a directory of SQLite files; omit --sql, and don't use -")
    if not options.encrypt_to:
        check_unencrypted_name(options.file)
    started, destination = time.monotonic(), files.destination(options.file)
    node = "" if options.node is None else main.address_of(options.node)
    if node:  # Listing the databases needs a quorum.
        others = main.other_databases(node)
    else:
        others = sorted({each["name"] for each in main.call("ListDatabases")["databases"]} - {MAIN})
    extension = f".db{_EXTENSIONS[options.compression]}"
    extension += ENCRYPTED_EXTENSION if options.encrypt_to else ""
    # `main` is last, so that it has an admin if any other database has users.
    names = {name: name + extension for name in (*others, MAIN)}
    replaced = [*manifest.NAMES, *names.values()]
    if options.encrypt_to:  # An earlier plain copy would defeat the encryption.
        replaced += [f"{name}.db{suffix}" for name in names for suffix in _EXTENSIONS.values()]
    scratch = _prepare(destination, replaced, force=options.force)

    with ExitStack() as stack:
        saved, written = [], {}
        for name, file in names.items():
            written[file] = stack.enter_context(files.temporary_file(scratch))
            saved.append(_save(main.for_database(name), node, written[file], file, options))
        listing = stack.enter_context(files.temporary_file(scratch))
        _write_manifest(saved, listing, options.encrypt_to)
        written[manifest.NAMES[bool(options.encrypt_to)]] = listing
        _store(destination, written, replaced)
    _report(saved, time.monotonic() - started, options)
    return 0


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
    Files().make_directory(destination.path)
    for name in names:
        check_target(destination.path / name, force=True)
    return destination.path


def _save(
    admin: AdminClient, node: str, target: Path, file: str, options: argparse.Namespace
) -> SavedDatabase:
    """Write the backup of one database to `target`, and return its entry in the manifest."""
    problem = f"cannot back up {admin.database}, so no backup was saved"
    try:
        if options.compression or options.encrypt_to:
            # The target directory of an encrypted backup must never contain plaintext.
            with files.temporary_file(Path(gettempdir())) as copy:
                received = download(admin, node, copy, options)
                with target.open("wb") as out:
                    write_backup(copy, out, options)
        else:
            received = download(admin, node, target, options)
        accounts = admin.call("ExportUsers", member=node, stale=bool(node))["accounts"]
    except CommandError as error:
        raise type(error)(f"{problem}: {error}") from error
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        raise CommandError(
            f"{problem}: not enough disk space in {target.parent} or in {gettempdir()}"
        ) from error
    users = [SavedUser(**account) for account in accounts]
    return SavedDatabase(
        admin.database, file, received.index, received.size_bytes, received.digest.hex(), users
    )


def _write_manifest(saved: list[SavedDatabase], path: Path, recipients: list[str]) -> None:
    content = manifest.encode_manifest(saved)
    with path.open("wb") as out:
        if recipients:
            encryption.encrypt(BytesIO(content), out, recipients)
        else:
            out.write(content)


def _store(destination: files.Destination, written: dict[str, Path], replaced: list[str]) -> None:
    """Delete an earlier backup, starting with its manifest, and then name the files in order."""
    existing = {file.name for file in destination.list_files()}
    for name in replaced:
        if name in existing and (name in manifest.NAMES or name not in written):
            destination.delete(name)
    for name, path in written.items():
        if isinstance(destination, files.Directory):
            files.publish(path, destination.path / name)
        else:
            destination.put(path, name)


def _report(saved: list[SavedDatabase], seconds: float, options: argparse.Namespace) -> None:
    if options.json:
        fields = ("name", "file", "index", "size_bytes", "digest")
        databases = [
            {field: getattr(each, field) for field in fields} | {"users": len(each.users)}
            for each in saved
        ]
        result = {"directory": options.file, "databases": databases}
        print(json.dumps(result | {"seconds": round(seconds, 3)}))
        return
    for each in saved:
        users = pluralize(len(each.users), "user")
        print(f"{each.name}: backed up through entry {each.index}, with {users}")
    amount = size_and_time(sum(each.size_bytes for each in saved), seconds)
    print(f"{options.file}: backed up {pluralize(len(saved), 'database')}, {amount}")
