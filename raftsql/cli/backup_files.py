"""Writing and reading backup files, for one database or for all of them."""

import argparse
import shutil
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import IO, Any

from raftsql.backup import encryption, files
from raftsql.engine.files.snapshot import Disk, open_immutable
from raftsql.replica.database import IncrementalSync
from raftsql.util.progress import REPORT_SECONDS
from raftsql_common.compression import compressed
from raftsql_driver.dumps.digest import with_digest
from raftsql_driver.dumps.export import copy_script
from raftsql_shell.admin import AdminClient
from raftsql_shell.backup import left_out_note, receive
from raftsql_shell.output import CommandError, ProgressLine


def download(admin: AdminClient, node: str, copy: Path, options: argparse.Namespace) -> Any:
    """Back up a database to the file `copy`, and return the backup's log index, size and digest."""
    with copy.open("wb") as file:
        received = receive(_syncing(admin.backup(node), copy), file)
    if not options.unchecked:
        _check_integrity(copy, received.node_id)
    return received


def _syncing(parts: Iterator[Any], path: Path) -> Iterator[Any]:
    """Yield the parts of a backup, and sync the file at `path` while the caller writes them."""
    with IncrementalSync(Disk(), path) as syncer:
        for part in parts:
            yield part
            syncer.sync_if_due()


def note(text: str) -> None:
    """Print something that the operator should know, apart from the command's result."""
    print(f"note: {text}", file=sys.stderr)


def note_left_out(command: str, names: list[str]) -> list[str]:
    if names:
        print(left_out_note(command, names), file=sys.stderr)
    return names


def _check_integrity(path: Path, node_id: int) -> None:
    if corruption := files.find_file_corruption(path):
        raise CommandError(
            f"the database of node {node_id} is corrupted, so no backup was saved: {corruption}. "
            "Use --node to back up another node, and run `raftsql verify`"
        )


def write_backup(copy: Path, out: IO[bytes], options: argparse.Namespace) -> None:
    """Write the backup file `copy` to `out`, converted and then encrypted as the options say."""
    if not options.encrypt_to:
        _convert(copy, out, options)
    elif options.sql or options.compression:
        with TemporaryFile() as converted:
            _convert(copy, converted, options)
            converted.seek(0)
            encryption.encrypt(converted, out, options.encrypt_to)
    else:
        with copy.open("rb") as source:
            encryption.encrypt(source, out, options.encrypt_to)


def _convert(copy: Path, out: IO[bytes], options: argparse.Namespace) -> None:
    """Write the backup file `copy` to `out`, applying the --sql and compression options."""
    method = options.compression
    with compressed(method, out) if method else nullcontext(out) as output:
        if not options.sql:
            with copy.open("rb") as source:
                shutil.copyfileobj(source, output, files.PART_BYTES)
            return
        with closing(open_immutable(copy)) as connection:
            connection.execute("BEGIN")
            for statement in with_digest(copy_script(connection.execute)):
                output.write(statement.encode())


@contextmanager
def showing_size(path: Path, stage: str = "unpacking") -> Iterator[None]:
    """Show the size of a file while the `with` block writes it."""
    done = threading.Event()

    def show() -> None:
        with ProgressLine() as progress:
            while not done.wait(REPORT_SECONDS):
                progress.show(f"{stage}: {path.stat().st_size >> 20} MiB")

    thread = threading.Thread(target=show)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@contextmanager
def local_path(file: str) -> Iterator[Path]:
    """Yield a local path for `file`, downloading it first if it is in an object store."""
    if "://" not in file:
        yield Path(file)
        return
    destination, name = files.split_url(file)
    if isinstance(destination, files.Directory):
        # Read the file in place, because a copy would lack its WAL.
        yield destination.path / name
        return
    with files.temporary_file(Path(gettempdir())) as fetched:
        with showing_size(fetched, "downloading"):
            destination.get(name, fetched)
        yield fetched


@contextmanager
def decrypted(path: Path, name: str, identity_files: list[Path]) -> Iterator[Path]:
    """Yield `path` if the file is not encrypted, or else a temporary decrypted copy."""
    if not encryption.is_encrypted(path):
        yield path
        return
    identities = encryption.read_identities(identity_files)
    with files.temporary_file(Path(gettempdir())) as plaintext:
        with showing_size(plaintext), path.open("rb") as source, plaintext.open("wb") as target:
            encryption.decrypt(source, target, identities, name)
        yield plaintext


def identity_flag(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--identity", type=Path, action="append", default=[], metavar="FILE",
        help="File with a private age key, for an encrypted backup or archive. May be repeated",
    )  # fmt: skip
