"""The command `advise`: fetches the samples and a copy of the database, and reports the search."""

import argparse
import errno
import json
import logging
import shutil
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Final

import apsw
import msgspec

from raftsql.advisor import report
from raftsql.advisor.samples import Sample, StatementTotals
from raftsql.advisor.search import Search
from raftsql.advisor.trials import TrialDatabase
from raftsql.backup.files import find_file_corruption
from raftsql.cli import JSON, URL, add_arguments, interrupt_on_termination
from raftsql.cli.cluster import other_databases_note, report_errors, warn_if_partial
from raftsql.engine import heap_limit
from raftsql_common import platform
from raftsql_common.backup_label import DigestCheck, NewerBackup
from raftsql_common.compression import open_decompressed
from raftsql_proto.responses import StatementSample
from raftsql_shell.admin import AdminClient
from raftsql_shell.backup import check_closed, receive
from raftsql_shell.credentials import parse_and_prompt
from raftsql_shell.output import CommandError, ProgressLine, reason

MAX_MEMORY_BYTES: Final = 1 << 30
"""Any user can provide a sample, which is skipped if it needs more. SQLite gets a quarter."""


def run(name: str, parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    """Parse the arguments of the command `name`, run it, and return its exit code."""
    add_arguments(parser, URL | JSON)
    parser.add_argument(
        "--file", type=Path, metavar="BACKUP", help="Copy this backup instead of downloading one"
    )
    options = parser.parse_args(arguments)
    interrupt_on_termination()
    logging.getLogger("sqlglot").disabled = True  # Its messages quote the SQL, with the literals.
    return report_errors(name, lambda: _advise(options))


def _advise(options: argparse.Namespace) -> int:
    admin = AdminClient(parse_and_prompt(options.url))
    response = admin.samples()
    warn_if_partial(response)
    for line in [*response["notes"], *other_databases_note(admin)]:
        print(f"note: {line}", file=sys.stderr)
    search = Search([sample for message in response["samples"] for sample in _decoded(message)])
    try:
        if search.samples:
            with closing(_private_copy(admin, options.file)) as copy, ProgressLine() as progress:
                platform.limit_memory(MAX_MEMORY_BYTES)
                heap_limit.set_limit(MAX_MEMORY_BYTES // 4)
                search.run(copy, progress.show)
    except (OSError, apsw.Error) as error:
        if isinstance(error, apsw.FullError) or getattr(error, "errno", 0) == errno.ENOSPC:
            raise _no_space() from None
        problem = reason(error) if isinstance(error, OSError) else type(error).__name__
        raise CommandError(f"cannot use the backup: {problem}") from None
    except NewerBackup as error:
        raise CommandError(f"cannot use the backup: {error}") from None
    except KeyboardInterrupt:
        _print(search, as_json=options.json)
        raise
    _print(search, as_json=options.json)
    return 0


def _decoded(message: StatementSample) -> list[Sample]:
    """Return the kept calls of a statement, or else one sample without a text."""
    fields = message["sql"], message["calls"], message["rows"], message["total_ms"]
    totals = StatementTotals(*fields, is_plain_insert=not message["kept"])
    return [
        Sample(totals, sql, *call)
        for part in message["kept"]
        for sql, calls in msgspec.msgpack.decode(part).items()
        for call in calls
    ] or [Sample(totals, "")]


def _print(search: Search, *, as_json: bool) -> None:
    if as_json:
        print(json.dumps(report.changes(search), indent=2))
        print(*report.remarks(search), sep="\n\n", file=sys.stderr)
    else:
        print(*report.recommendations(search), *report.remarks(search), sep="\n\n")


def _private_copy(admin: AdminClient, file: Path | None) -> TrialDatabase:
    """Open a copy, and delete its files. From then on, even a killed process leaves nothing."""
    size = file.stat().st_size if file else admin.node_status()["database_bytes"]
    if shutil.disk_usage(gettempdir()).free < 2 * size:
        raise _no_space()
    with TemporaryDirectory(prefix="raftsql-advise-") as directory:
        path = Path(directory, "copy.db")
        with path.open("wb") as target:
            if file is None:
                receive(admin.backup(), target)
            else:
                check_closed(file)
                with open_decompressed(file) as (source, _):
                    shutil.copyfileobj(source, target)
        if file and (not size or _is_damaged(path)):
            raise CommandError(
                f"{file} is damaged, changed, encrypted or not a backup; omit --file"
            )
        return TrialDatabase(path)


def _is_damaged(path: Path) -> bool:
    with path.open("rb") as file:
        return DigestCheck().is_changed(file) or bool(find_file_corruption(path))


def _no_space() -> CommandError:
    return CommandError(
        f"not enough disk space in {gettempdir()} for a copy of the database and its new indexes;"
        " set TMPDIR to a directory with room for twice the database"
    )
