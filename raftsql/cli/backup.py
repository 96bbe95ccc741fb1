"""The commands `backup`, `restore`, `verify`, `history` and `branch`.

A backup is written to a temporary file in the target directory, checked, synced, and then renamed.
Compression, encryption and conversion to SQL run in this process, so they put no load on the nodes.
This process also reads the archive and replays its entries itself, because point-in-time recovery
must work even if every node is lost. Private keys therefore never reach a node.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile, gettempdir
from typing import IO, Any, Final

import apsw

from raftsql.api.status import printable_line
from raftsql.backup import encryption, files
from raftsql.backup.archive import (
    END_OF_TIME_MS,
    Archive,
    ArchiveError,
    BaseBackup,
    LoggedWrite,
    PointInTime,
    Segment,
    archive_files,
    format_time,
    newest_writes,
)
from raftsql.backup.signing import ArchiveKey, ArchiveKeyError
from raftsql.cli import JSON, URL, YES, add_arguments, switch
from raftsql.cli.cluster import report_errors
from raftsql.engine.files.backup import checksum_of, dump, remove_internals
from raftsql.engine.files.restore import describe_corruption, header_problem
from raftsql.engine.files.snapshot import FILE_HEADER_BYTES, Disk, open_immutable
from raftsql.engine.sqlite.authorizer import INTERNAL_PREFIX
from raftsql.replica.database import IncrementalSync, bootstrap_branch
from raftsql.session.metrics import shortened
from raftsql.storage.datadir import check_directory, check_free
from raftsql.storage.errors import DataDirError
from raftsql.storage.files import Files
from raftsql_shell.admin import AdminClient, Unreachable
from raftsql_shell.backup import (
    check_closed,
    check_name,
    check_target,
    check_unencrypted_name,
    receive,
    send,
)
from raftsql_shell.credentials import parse_and_prompt
from raftsql_shell.output import CommandError, Progress, confirm, reason
from raftsql_shell.reports import differences


def run(name: str, parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    """Parse the arguments of the command `name`, run it, and return its exit code."""
    add_flags, command = _COMMANDS[name]
    add_arguments(parser, URL | JSON)
    add_flags(parser)
    options = parser.parse_args(arguments)
    # Treat these signals like Ctrl-C, so that the command removes its temporary files.
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # `nohup` ignores the signal.
            signal.signal(number, signal.default_int_handler)
    return report_errors(name, lambda: _run_command(command, options))


def _run_command(
    command: Callable[[AdminClient, argparse.Namespace], int], options: argparse.Namespace
) -> int:
    """Run a command, converting file, object store and archive errors to CommandError."""
    try:
        return command(AdminClient(parse_and_prompt(options.url)), options)
    except (
        files.BackupFileError,
        encryption.DecryptionError,
        ArchiveError,
        ArchiveKeyError,
        apsw.Error,
    ) as error:
        raise CommandError(str(error)) from error
    except BrokenPipeError:
        raise  # Standard output was closed. `main` exits without a message.
    except OSError as error:
        raise CommandError(reason(error)) from error
    except files.decompression_errors() as error:
        raise CommandError(f"the compressed file is truncated or corrupted: {error}") from error


def _backup_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "file", help="Output file, object store URL (s3://...), or - for standard output"
    )
    parser.add_argument(
        "--node", type=int, metavar="N",
        help="Back up node N's local data, which works without a quorum but may be stale",
    )  # fmt: skip
    parser.add_argument(
        "--encrypt-to", type=_recipient, action="append", default=[], metavar="KEY",
        help="Encrypt the backup to this public age key. Repeat the option for several recipients",
    )  # fmt: skip
    add_arguments(
        parser,
        switch("--sql", "Write an SQL dump instead of a SQLite file")
        | switch("--unchecked", "Skip the integrity check of the backup")
        | switch("--force", "Overwrite the output file if it exists"),
    )
    compression = parser.add_mutually_exclusive_group()
    for method in files.COMPRESSION_METHODS:
        compression.add_argument(
            f"--{method}", dest="compression", action="store_const", const=method, default="",
            help=f"Compress the backup with {method}",
        )  # fmt: skip


def _recipient(text: str) -> str:
    try:
        return encryption.parse_recipient(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _backup(admin: AdminClient, options: argparse.Namespace) -> int:
    if not options.encrypt_to:
        check_unencrypted_name(options.file)
    directory, store = Path(gettempdir()), None
    if "://" in options.file:
        store = _uploader(options.file, force=options.force)
    elif options.file != "-":
        target = Path(options.file).resolve()  # Replace the target of a symlink, not the link.
        check_target(target, force=options.force)
        directory, store = target.parent, lambda path: files.publish(path, target)
    node = "" if options.node is None else admin.address_of(options.node)
    started = time.monotonic()
    # The target directory of an encrypted backup must never contain plaintext.
    with files.temporary_file(Path(gettempdir()) if options.encrypt_to else directory) as copy:
        with copy.open("wb") as file:
            received = receive(_syncing(admin.backup(node), copy), file)
        if not options.unchecked:
            _check_integrity(copy, received.node_id)
        if store is None:
            _write_backup(copy, sys.stdout.buffer, options)
            sys.stdout.buffer.flush()
            return 0
        if options.sql or options.compression or options.encrypt_to:
            with files.temporary_file(directory) as converted:
                with converted.open("wb") as out:
                    _write_backup(copy, out, options)
                store(converted)
        else:
            store(copy)
    seconds = time.monotonic() - started
    index, size, digest = received.index, received.size_bytes, received.digest.hex()
    if options.json:
        result = {"file": options.file, "index": index, "size_bytes": size, "digest": digest}
        print(json.dumps(result | {"seconds": round(seconds, 3)}))
    else:
        amount = _size_and_time(size, seconds)
        print(f"{options.file}: backed up through entry {index}, {amount}, BLAKE3 {digest}")
    return 0


def _syncing(parts: Iterator[Any], path: Path) -> Iterator[Any]:
    """Yield the parts of a backup, and sync the file at `path` while the caller writes them."""
    with IncrementalSync(Disk(), path) as syncer:
        for part in parts:
            yield part
            syncer.sync_if_due()


def _size_and_time(size_bytes: int, seconds: float) -> str:
    return f"{size_bytes / (1 << 20):.1f} MiB in {seconds:.1f} s"


def _uploader(url: str, *, force: bool) -> Callable[[Path], None]:
    """Return a function that uploads a file to a URL.

    This function lists the destination first, so an unusable URL fails before the backup starts.
    """
    destination, name = files.split_url(url)
    if name in [file.name for file in destination.list_files()] and not force:
        raise CommandError(f"{url} already exists; use --force to overwrite it")
    if isinstance(destination, files.Directory):
        check_name(destination.path / name)
    return lambda path: destination.put(path, name)


def _check_integrity(path: Path, node_id: int) -> None:
    if corruption := files.find_file_corruption(path):
        raise CommandError(
            f"the database of node {node_id} is corrupted, so no backup was saved: {corruption}. "
            "Use --node to back up another node, and run `raftsql verify`"
        )


def _write_backup(copy: Path, out: IO[bytes], options: argparse.Namespace) -> None:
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
    with files.compressed(method, out) if method else nullcontext(out) as output:
        if not options.sql:
            with copy.open("rb") as source:
                shutil.copyfileobj(source, output, files.PART_BYTES)
            return
        with closing(open_immutable(copy)) as connection:
            connection.execute("BEGIN")
            for statement in dump(connection):
                output.write(statement.encode())


def _restore_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "file", nargs="?",
        help="SQLite file or backup to restore, as a path or object store URL. May be compressed "
        "or encrypted",
    )  # fmt: skip
    _point_in_time_flags(parser, required=False)
    add_arguments(
        parser,
        YES
        | switch("--changed", "Ignore the page checksums of a backup that another tool has edited"),
    )


def _restore(admin: AdminClient, options: argparse.Namespace) -> int:
    has_point = options.at is not None or options.entry is not None
    if has_point is (options.file is not None):
        raise CommandError(
            "restore needs exactly one source; pass a backup file, --at TIME or --entry N"
        )
    if has_point:
        archive, point = _point_in_time(admin, options)
        name = f"the archived state at {point}"
        if not options.yes:
            _confirm(admin, name)
        with _rebuilt_backup(archive, point, Path(gettempdir())) as path:
            return _restore_file(admin, path, name, options)
    with _local_path(options.file) as stored, _decrypted(stored, options.file, options) as path:
        check_closed(path)
        _check_header(path, options.file)
        if not options.yes:
            _confirm(admin, options.file)
        return _restore_file(admin, path, options.file, options)


@contextmanager
def _local_path(file: str) -> Iterator[Path]:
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
        destination.get(name, fetched)
        yield fetched


@contextmanager
def _decrypted(path: Path, name: str, options: argparse.Namespace) -> Iterator[Path]:
    """Yield `path` if the file is not encrypted, or else a temporary decrypted copy."""
    if not encryption.is_encrypted(path):
        yield path
        return
    identities = encryption.read_identities(options.identity)
    with files.temporary_file(Path(gettempdir())) as plaintext:
        with path.open("rb") as source, plaintext.open("wb") as target:
            encryption.decrypt(source, target, identities, name)
        yield plaintext


def _identity_flag(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--identity", type=Path, action="append", default=[], metavar="FILE",
        help="File with a private age key, for an encrypted backup or archive. May be repeated",
    )  # fmt: skip


def _restore_file(admin: AdminClient, path: Path, name: str, options: argparse.Namespace) -> int:
    started = time.monotonic()
    with (
        files.without_checksums(path) if options.changed else nullcontext(path) as source,
        files.open_decompressed(source) as (file, size),
    ):
        response = send(admin, file, size or 0)
    if response.problems:
        print(f"raftsql restore: cannot restore {name}; nothing was changed:", file=sys.stderr)
        for problem in response.problems:
            print(f"  {problem}", file=sys.stderr)
        return 1
    seconds, size = time.monotonic() - started, response.received_bytes
    if options.json:
        result = {"file": name, "index": response.index, "size_bytes": size}
        result |= {"unreachable": [*response.unreachable], "seconds": round(seconds, 3)}
        print(json.dumps(result))
        return 0
    print(f"restored {name} as entry {response.index}: {_size_and_time(size, seconds)}")
    for node in response.unreachable:
        print(f"node {node} is unreachable and will catch up when it returns")
    return 0


def _check_header(path: Path, name: str) -> None:
    """Raise CommandError if the file is not a SQLite database. The check runs before the upload."""
    with files.open_decompressed(path) as (file, size):
        start = file.read(FILE_HEADER_BYTES)
    if problem := header_problem(start, size):
        raise CommandError(
            f"cannot restore {name}; nothing was sent: {problem}{_format_hint(start, name)}"
        )


def _format_hint(start: bytes, name: str) -> str:
    """Guess the format of a file from its first bytes, and return a hint for restoring it."""
    for magic, description in _ARCHIVE_FORMATS.items():
        if start.startswith(magic):
            return f". It looks like {description}: unpack it first"
    if start.lstrip().upper().startswith(_SQL_WORDS):
        return f". It looks like an SQL dump; run `sqlite3 new.db < {name}` and restore new.db"
    return ""


_ARCHIVE_FORMATS: Final = {
    b"PK\x03\x04": "a zip archive",
    b"\xfd7zXZ\x00": "an xz archive",
    b"BZh": "a bzip2 archive",
    b"\x04\x22\x4d\x18": "an lz4 archive",
}

_SQL_WORDS: Final = (b"PRAGMA ", b"BEGIN", b"CREATE ", b"INSERT ", b"--", b"/*")


def _confirm(admin: AdminClient, name: str) -> None:
    if not sys.stdin.isatty():
        raise CommandError(f"restore replaces the whole {admin.label}; pass --yes to confirm")
    confirm(f"Replace the cluster's whole {admin.label} with {name}?")


DIFFERENT: Final = 1
"""The exit code of `verify` if the data differs."""

INCOMPLETE: Final = 3
"""The exit code of `verify` if a node provided no checksum. Other commands use the same exit code
if a node is unreachable."""

MAX_TIMEOUT_SECONDS: Final = 1_000_000


def _seconds(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not 0 <= seconds <= MAX_TIMEOUT_SECONDS:
        raise argparse.ArgumentTypeError(
            f"invalid timeout: {text!r}; expected 0 to {MAX_TIMEOUT_SECONDS} seconds"
        )
    return seconds


def _verify_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--file", type=Path, metavar="FILE",
        help="Also compare this backup file with the cluster's data",
    )  # fmt: skip
    _identity_flag(parser)
    parser.add_argument(
        "--timeout", type=_seconds, default=600.0, metavar="SECONDS",
        help="Maximum time in seconds to wait for the slowest node (default: 600)",
    )  # fmt: skip


def _verify(admin: AdminClient, options: argparse.Namespace) -> int:
    if options.file is None:
        report = _verify_nodes(admin, options.timeout)
    else:
        with _decrypted(options.file, str(options.file), options) as path:
            check_closed(path)
            report = _verify_nodes(admin, options.timeout)
            report["file"] = _compare_file(path, options.file, report)
    if options.json:
        print(json.dumps(report, indent=2))
    else:
        _print_verify(report)
    if not report["equal"] or not report.get("file", {}).get("equal", True):
        return DIFFERENT
    return 0 if report["complete"] else INCOMPLETE


def _verify_nodes(admin: AdminClient, timeout: float) -> dict[str, Any]:
    try:
        return admin.verify(timeout)
    except CommandError as error:  # Exit code 1 is reserved for data that differs.
        raise Unreachable(str(error)) from error


def _compare_file(path: Path, name: Path, report: dict[str, Any]) -> dict[str, Any]:
    """Compare the tables of a backup with the reference checksums in a verification report."""
    with files.decompressed_path(path) as plain:
        try:
            checksum = checksum_of(plain)
        except apsw.Error as error:
            raise CommandError(f"{name}: {describe_corruption(error)}") from error
    in_cluster = {n: t for n, t in report["tables"].items() if not n.startswith(INTERNAL_PREFIX)}
    in_file = {n: {"rows": t.rows, "digest": t.digest.hex()} for n, t in checksum.tables.items()}
    names = sorted(in_cluster.keys() | in_file.keys())
    differing = [table for table in names if in_cluster.get(table) != in_file.get(table)]
    schema_differs = checksum.schema.hex() != report["schema"]
    equal = not differing and not schema_differs
    return {
        "path": str(name), "equal": equal, "schema_differs": schema_differs, "tables": differing,
    }  # fmt: skip


def _print_verify(report: dict[str, Any]) -> None:
    print(f"checksums at entry {report['index']}:")
    for node in report["nodes"]:
        checksum = node["checksum"] or f"unknown: {node['problem']}"
        print(f"  node {node['node_id']:<4} {node['address']:24} {checksum}")
    for difference in differences(report):
        print(f"  {difference}")
    if file := report.get("file"):
        if file["equal"]:
            print(f"  {file['path']} matches the cluster")
        elif file["schema_differs"]:
            print(f"  {file['path']} has a different schema")
        for name in file["tables"]:
            print(f"  table {name} differs in {file['path']}")
    for node in report["corrupted"]:
        print(f"  node {node} is CORRUPTED; see docs/operations/runbooks/corrupted-node.md")
    if report["differences"]:
        print(
            "the nodes DIFFER; those that disagree with the majority are repairing themselves"
            if report["majority"]
            else "the nodes DIFFER, and no majority agrees on a checksum"
        )
    elif not report["complete"]:
        print("the nodes that responded are equal, but some nodes could not be checked")
    else:
        print("all nodes are equal")


# Archives.

MAX_HISTORY_CHARACTERS: Final = 100
"""Maximum number of characters of each statement that `history` prints without --json."""

MAX_LISTED_FILES: Final = 20
"""Maximum number of file names in an error message."""

ARCHIVE_WAIT_SECONDS: Final = 60.0
"""Maximum time that `--at` waits for a running cluster to archive the requested writes."""

ARCHIVE_POLL_SECONDS: Final = 0.2


def _point_in_time_flags(parser: argparse.ArgumentParser, *, required: bool) -> None:
    """Add the flags that select a point in time in an archive."""
    point = parser.add_mutually_exclusive_group(required=required)
    point.add_argument(
        "--at", type=_time, metavar="TIME",
        help="Restore all writes up to and including this time: 'now', or a UTC time such as "
        "'2026-05-01 09:30:00'",
    )  # fmt: skip
    point.add_argument(
        "--entry", type=int, metavar="N", help="Restore the state immediately after log entry N"
    )
    _archive_flags(parser)


def _archive_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--from", dest="source", metavar="ARCHIVE",
        help="Directory or object store URL of the archive (default: the leader's archive_to)",
    )  # fmt: skip
    parser.add_argument(
        "--cluster", metavar="ID", help="Cluster to use, if the archive contains more than one"
    )
    _identity_flag(parser)
    authentication = parser.add_mutually_exclusive_group()
    authentication.add_argument(
        "--archive-key-file", default=os.environ.get("RAFTSQL_ARCHIVE_KEY_FILE"), metavar="FILE",
        help="File with the key that authenticates the archive (default: "
        "$RAFTSQL_ARCHIVE_KEY_FILE)",
    )  # fmt: skip
    authentication.add_argument(
        "--skip-authentication", action="store_true",
        help="Read the archive without its key, and therefore accept forged files",
    )  # fmt: skip


def _time(text: str) -> int:
    """Parse a time argument, and return it in milliseconds since the Unix epoch."""
    if text == "now":
        return time.time_ns() // 1_000_000
    try:
        at = datetime.fromisoformat(text)
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"invalid time: {text!r}; expected a UTC time such as '2026-05-01 09:30:00'"
        ) from None
    at = at if at.tzinfo else at.replace(tzinfo=UTC)
    now = datetime.now(UTC)
    if at > now + timedelta(minutes=1):  # A node's clock may be ahead.
        raise argparse.ArgumentTypeError(
            f"{text!r} is in the future; times are in UTC, and it is now {now:%Y-%m-%d %H:%M:%S}"
        )
    return round(at.timestamp() * 1000)


def _archive(admin: AdminClient, options: argparse.Namespace) -> Archive:
    """Return the archive given with --from, or the cluster's configured archive by default."""
    source, cluster = options.source, options.cluster
    if source is None:
        leader = admin.leader()
        if not leader.get("archive"):
            raise CommandError(
                "the cluster has no archive; set archive_to, or specify an archive with --from"
            )
        source, cluster = leader["archive"]["destination"], cluster or leader["cluster"]
    destination = files.destination(source)
    by_cluster: dict[str, list[BaseBackup | Segment]] = {}
    for file in archive_files(destination.list_files()):
        by_cluster.setdefault(file.cluster, []).append(file)
    if cluster is None and len(by_cluster) == 1:
        (cluster,) = by_cluster
    if cluster in by_cluster:
        if not options.skip_authentication:
            _authenticate(by_cluster[cluster], options.archive_key_file)
        identities = encryption.read_identities(options.identity)
        return Archive(destination, by_cluster[cluster], identities)
    if not by_cluster:
        raise CommandError(f"no archive found at {source}")
    listing = "".join(f"\n  {name}  {_time_range(by_cluster[name])}" for name in sorted(by_cluster))
    contents = f"no files for cluster {cluster}" if cluster else "several clusters"
    raise CommandError(f"{source} contains {contents}; choose one with --cluster:{listing}")


def _authenticate(files: list[BaseBackup | Segment], key_file: str | None) -> None:
    """Raise CommandError unless the archive key signed every file name.

    Ignoring the other files would be unsafe. If one node had the wrong key, a restore could
    silently omit the newest writes.
    """
    if not key_file:
        raise CommandError(
            "the archive key is required to authenticate the archive; pass a copy of the nodes'"
            " archive_key_file with --archive-key-file, or --skip-authentication if the key is lost"
        )
    key = ArchiveKey.read(key_file)
    rejected = [file.name for file in files if not key.has_signed(file.name)]
    if len(rejected) == len(files):
        raise CommandError(
            f"the key in {key_file} did not sign any file in the archive; pass a copy of the"
            " archive_key_file of the cluster that wrote the archive"
        )
    if rejected:
        raise CommandError(
            f"the key in {key_file} did not sign {len(rejected)} of the archive's {len(files)}"
            " files. If a node used another key, add that key to the key file as a new line."
            " Otherwise the files were forged or renamed, so move them out of the archive:"
            + "".join(f"\n  {name}" for name in rejected[:MAX_LISTED_FILES])
        )


def _time_range(files: list[BaseBackup | Segment]) -> str:
    clocks = [file.clock_ms for file in files]
    return f"{format_time(min(clocks))} to {format_time(max(clocks))}"


def _point_in_time(admin: AdminClient, options: argparse.Namespace) -> tuple[Archive, PointInTime]:
    if options.at is not None and options.source is None:
        _wait_until_archived(admin, options.at)
    archive = _archive(admin, options)
    if options.at is None:
        return archive, archive.point_after_entry(options.entry)
    return archive, archive.point_at_time(options.at)


def _wait_until_archived(admin: AdminClient, at_ms: int) -> None:
    """Wait until the leader has archived the writes up to `at_ms`, or warn if it can't."""
    deadline = time.monotonic() + ARCHIVE_WAIT_SECONDS
    with Progress() as progress:
        while True:
            asked_at, leader = time.time(), admin.leader()
            if not (archive := leader.get("archive")):
                return
            complete_at = asked_at - archive["age_seconds"] - 0.5  # The age is rounded.
            if archive["index"] and complete_at * 1000 >= at_ms:
                return
            if archive["failure"] or leader["role"] != "leader" or time.monotonic() > deadline:
                break
            progress.show("waiting for the leader to archive the latest writes")
            time.sleep(ARCHIVE_POLL_SECONDS)
    print(
        f"warning: the archive may lack writes before {format_time(at_ms)}; check `raftsql status`",
        file=sys.stderr,
    )


@contextmanager
def _rebuilt_backup(archive: Archive, point: PointInTime, directory: Path) -> Iterator[Path]:
    """Rebuild the database as of `point` in a temporary file in `directory`, and yield its path."""
    with TemporaryDirectory(prefix=files.TEMPORARY_PREFIX, dir=directory) as scratch:
        path = Path(scratch) / "database.db"
        with Progress() as progress:
            archive.build(point, path, progress.show)
        remove_internals(path)
        yield path


def _branch_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("directory", type=Path, help="Data directory to create for the new node")
    _point_in_time_flags(parser, required=True)


def _branch(admin: AdminClient, options: argparse.Namespace) -> int:
    directory: Path = options.directory
    parent = directory.absolute().parent
    try:
        check_directory(directory)
        if directory.exists():
            check_free(directory, Files())
    except DataDirError as error:
        raise CommandError(str(error)) from error
    if not parent.is_dir():
        raise CommandError(f"parent directory does not exist: {parent}")
    archive, point = _point_in_time(admin, options)
    # An existing directory may be a mount point, whose parent is read-only or on another disk.
    scratch = Path(gettempdir()) if directory.exists() else parent
    with _rebuilt_backup(archive, point, scratch) as path:
        bootstrap_branch(directory, path, Files())
    if options.json:
        result = {"entry": point.entry, "time": format_time(point.clock_ms)}
        print(json.dumps({"directory": str(directory), **result}))
    else:
        print(f"created a single-node cluster in {directory} as of {point}. To start it, run:")
        print(f"  raftsql serve --data-dir {directory} --listen 127.0.0.1:5001")
    return 0


def _history_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "table", nargs="?", help="List only statements that mention this table (default: all)"
    )
    parser.add_argument(
        "--last", type=int, default=20, metavar="N",
        help="Maximum number of statements to list (default: 20)",
    )  # fmt: skip
    parser.add_argument(
        "--until", type=_time, metavar="TIME",
        help="List only writes up to this UTC time (default: all)",
    )  # fmt: skip
    _archive_flags(parser)


def _history(admin: AdminClient, options: argparse.Namespace) -> int:
    archive = _archive(admin, options)
    available, writes = archive.describe_range(), list[LoggedWrite]()
    table, until_ms = options.table or "", options.until or END_OF_TIME_MS
    with Progress() as progress:
        for since_ms, so_far in newest_writes(archive, table, last=options.last, until_ms=until_ms):
            progress.show(f"reading writes before {format_time(since_ms)}")
            writes = so_far[::-1]
    if options.json:
        print(json.dumps([w._asdict() | {"time": format_time(w.clock_ms)} for w in writes]))
        return 0
    print(available)
    print(f"{'entry':>10}  {'time (UTC)':23}  {'user':10}  {'count':>6}  statement")
    for write in writes:
        text = printable_line(shortened(write.text, MAX_HISTORY_CHARACTERS))
        at = format_time(write.clock_ms).removesuffix(" UTC")
        print(f"{write.entry:>10}  {at}  {write.user:10}  {write.executions:>6}  {text}")
    return 0


_COMMANDS: Final = {
    "backup": (_backup_flags, _backup),
    "restore": (_restore_flags, _restore),
    "verify": (_verify_flags, _verify),
    "history": (_history_flags, _history),
    "branch": (_branch_flags, _branch),
}
