"""The command `advise`: fetches the samples and a copy of the database, and reports the search."""

import argparse
import errno
import json
import shutil
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir

import apsw

from raftsql.advisor import report
from raftsql.advisor.search import Search
from raftsql.advisor.trials import MAX_HEAP_BYTES, Copy, Sample
from raftsql.backup.files import find_file_corruption
from raftsql.cli import JSON, URL, add_arguments, interrupt_on_termination
from raftsql.cli.cluster import left_out, report_errors, warn_if_partial
from raftsql.engine import heap_limit
from raftsql_common.compression import open_decompressed
from raftsql_shell.admin import AdminClient
from raftsql_shell.backup import check_closed, receive
from raftsql_shell.credentials import parse_and_prompt
from raftsql_shell.output import CommandError, ProgressLine, reason


def run(name: str, parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    """Parse the arguments of the command `name`, run it, and return its exit code."""
    add_arguments(parser, URL | JSON)
    parser.add_argument(
        "--file", type=Path, metavar="BACKUP", help="Copy this backup instead of downloading one"
    )
    options = parser.parse_args(arguments)
    interrupt_on_termination()
    heap_limit.set_limit(MAX_HEAP_BYTES)
    return report_errors(name, lambda: _advise(options))


def _advise(options: argparse.Namespace) -> int:
    admin = AdminClient(parse_and_prompt(options.url))
    response = admin.samples()
    warn_if_partial(response)
    for line in left_out(admin):
        print(f"note: {line}", file=sys.stderr)
    search = Search([Sample.of(**sample) for sample in response["samples"]])
    try:
        if search.samples:
            with closing(_private_copy(admin, options.file)) as copy, ProgressLine() as progress:
                search.run(copy, progress.show)
    except (OSError, apsw.Error) as error:
        if isinstance(error, apsw.FullError) or getattr(error, "errno", 0) == errno.ENOSPC:
            raise _no_space() from None
        problem = reason(error) if isinstance(error, OSError) else type(error).__name__
        raise CommandError(f"cannot use the backup: {problem}") from None
    except KeyboardInterrupt:
        _print(search, as_json=options.json)
        raise
    _print(search, as_json=options.json)
    return 0


def _print(search: Search, *, as_json: bool) -> None:
    if as_json:
        print(json.dumps(report.changes(search), indent=2))
    else:
        print(*report.recommendations(search), sep="", end="")
    print(*report.remarks(search), sep="\n\n", file=sys.stderr if as_json else sys.stdout)


def _private_copy(admin: AdminClient, file: Path | None) -> Copy:
    """Open a copy whose files are already deleted, so that even a killed process leaves none."""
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
        if file and (not size or find_file_corruption(path)):
            raise CommandError(f"{file} is damaged, encrypted or not a backup; omit --file")
        return Copy(path)


def _no_space() -> CommandError:
    return CommandError(
        f"not enough disk space in {gettempdir()} for a copy of the database and its new indexes;"
        " set TMPDIR to a directory with room for twice the database"
    )
