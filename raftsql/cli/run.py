"""`raftsql run`, which runs a Python program with its SQLite files redirected to a cluster.

The redirects travel in environment variables, so they miss some processes: one that isn't Python,
that gets a new environment, or that uses another SQLite library. This process therefore stays
alive, and stops the command if a redirected path is written as a local database. It also tells the
user which SQLite files were not redirected, and that deleting a placeholder has deleted no data.
"""

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import IO, Final

from raftsql_common import platform
from raftsql_driver.errors import Error, InvalidValue, ProgrammingError
from raftsql_driver.redirect import hook, mapping
from raftsql_driver.redirect.connection import has_tables

CHECK_INTERVAL_SECONDS: Final = 0.25

MAX_LISTED_FILES: Final = 20
"""Maximum number of local SQLite files that are named when the command exits."""

CANNOT_EXECUTE: Final = 126
NOT_FOUND: Final = 127
"""The exit codes that a shell uses if it can't start a command."""

_FORWARDED: Final = ("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2")

_PYTHON: Final = re.compile(r"(python|pypy)[\d.]*t?(\.exe)?")

_ISOLATING_OPTION: Final = re.compile(r"-[bBdiOPqRsuvx]*([EIS])")
"""Matches the options with which Python ignores PYTHONPATH or `sitecustomize`."""


def run(name: str, parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    parser.usage = "%(prog)s --sqlite PATH=URL [--sqlite PATH=URL ...] -- COMMAND [ARGUMENT ...]"
    parser.add_argument(
        "--sqlite",
        action="append",
        required=True,
        metavar="PATH=URL",
        help="Open the cluster at URL instead of the file PATH. Without =URL, use $RAFTSQL_URL",
    )
    parser.add_argument("command", nargs="+", metavar="COMMAND", help="The program to run")
    options = parser.parse_args(arguments)
    try:
        urls = mapping.validate(map(_path_and_url, options.sqlite))
        _check_interpreter(options.command)
    except ProgrammingError as error:
        _report(str(error))
        return 2
    for path, url in urls.items():
        try:
            _prepare(path, url)
        except Error as error:
            _report(f"cannot redirect {path}: {error}")
            return 1
    for message in mapping.ignored_files(urls):
        _report(f"warning: {message}")
    with tempfile.NamedTemporaryFile("rb", prefix="raftsql-run-") as file:
        activity = FileUseLog(file, urls)
        code = _supervise(options.command, urls, activity)
        activity.list_local_files()
    return _exit_like(code)


def _prepare(path: str, url: str) -> None:
    """Check the connection, and create the placeholder if the database has tables.

    Without the file, a program on a second host would look like a new installation to itself.
    """
    if has_tables(url):
        with suppress(OSError):
            os.makedirs(os.path.dirname(hook.canonical(path)), exist_ok=True)
        hook.create_placeholder(path)


def _report(message: str) -> None:
    print(f"raftsql run: {message}", file=sys.stderr, flush=True)


def _path_and_url(argument: str) -> tuple[str, str]:
    path, separator, url = argument.partition("=")
    if not separator and not (url := os.environ.get("RAFTSQL_URL", "")):
        raise InvalidValue("--sqlite requires PATH=URL, such as app.db=raftsql://127.0.0.1:4001/")
    return path, url


def _check_interpreter(command: list[str]) -> None:
    """Reject a command, or a script's first line, that starts Python without the redirects."""
    words = command
    with suppress(OSError), open(shutil.which(command[0]) or command[0], "rb") as file:
        if (line := file.readline(1024)).startswith(b"#!") and b"python" in line:
            words = os.fsdecode(line[2:]).split()
    if not _PYTHON.fullmatch(os.path.basename(words[0])):
        return
    options = iter(words[1:])
    for option in options:
        if match := _ISOLATING_OPTION.match(option):
            raise InvalidValue(
                f"cannot redirect {command[0]}: Python's -{match[1]} option disables the redirects;"
                " start Python without that option, or call raftsql.redirect_sqlite3()"
            )
        if option in ("-W", "-X"):
            next(options, None)
        elif not option.startswith("-") or option[:2] in ("-", "--", "-c", "-m"):
            return


def _supervise(command: list[str], urls: dict[str, str], activity: FileUseLog) -> int:
    """Run the command, and return its exit code, or the negative number of a fatal signal."""
    environment = {**os.environ, hook.REPORT_VARIABLE: activity.path}
    mapping.export(urls, environment)
    local_files = mapping.LocalFiles(urls)
    child = CommandProcess()
    try:
        process = child.start(command, environment)
    except OSError as error:
        _report(f"cannot run {command[0]}: {error.strerror}")
        return NOT_FOUND if isinstance(error, FileNotFoundError) else CANNOT_EXECUTE
    while True:
        with suppress(subprocess.TimeoutExpired):
            process.wait(CHECK_INTERVAL_SECONDS)
        if problem := local_files.check():
            _report(f"stopping, because {problem}")
            process.terminate()
            process.wait()
            return 1
        activity.check()
        if process.returncode is not None:
            return process.returncode


class FileUseLog:
    """Follows the file in which the command's processes report their use of SQLite files."""

    def __init__(self, file: IO[bytes], redirected: Iterable[str]) -> None:
        self.path = file.name
        self._file = file
        self._incomplete_line = b""
        self._local_files: set[str] = set()
        paths = {hook.canonical(path) for path in redirected}
        self._placeholders = Counter(filter(hook.is_placeholder, paths))
        """How often each placeholder was created. A count is needed because the program may
        connect again right after a deletion."""
        self._deleted: set[str] = set()

    def check(self) -> None:
        """Read the new events, and warn once about each deleted placeholder."""
        *lines, self._incomplete_line = (self._incomplete_line + self._file.read()).split(b"\n")
        for line in lines:
            with suppress(ValueError):  # A full disk may have cut a line short.
                event, path = json.loads(line)
                if event == hook.CREATED_PLACEHOLDER:
                    self._placeholders[path] += 1
                else:
                    self._local_files.add(path)
        for path, created in self._placeholders.items():
            is_intact = created == 1 and hook.is_placeholder(path, if_unreadable=True)
            if not is_intact and path not in self._deleted:
                self._deleted.add(path)
                _report(
                    f"warning: {path} was deleted or replaced, but its data is still on the"
                    " cluster; to erase the data, drop its tables or use `raftsql database drop`"
                )

    def list_local_files(self) -> None:
        """Name the SQLite files that the command has opened without a redirect."""
        paths = sorted(self._local_files)
        if len(paths) > MAX_LISTED_FILES:
            paths[MAX_LISTED_FILES:] = [f"and {len(paths) - MAX_LISTED_FILES} more"]
        if paths:
            heading = "these SQLite files were not redirected, so they are not replicated:"
            _report("\n  ".join([heading, *paths]))


class CommandProcess:
    """Starts a process, and forwards signals to it, including those that arrive while it starts."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._pending: list[int] = []

    def start(self, command: list[str], environment: dict[str, str]) -> subprocess.Popen[bytes]:
        for name in _FORWARDED:
            number = getattr(signal, name, None)
            if number and signal.getsignal(number) != signal.SIG_IGN:  # As with nohup.
                signal.signal(number, self._forward)
        self._process = subprocess.Popen(command, env=environment, close_fds=False)
        for number in self._pending:
            self._process.send_signal(number)
        return self._process

    def _forward(self, number: int, _: object) -> None:
        if self._process is None:
            self._pending.append(number)
        elif not _is_from_keyboard(number):
            self._process.send_signal(number)


def _is_from_keyboard(number: int) -> bool:
    """Return whether a terminal has probably sent a signal, in which case the child got it too."""
    if platform.IS_WINDOWS:
        return number == signal.SIGINT
    if number in (signal.SIGINT, signal.SIGQUIT):
        with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


def _exit_like(code: int) -> int:
    """Return a child's exit code. If a signal has killed the child, die from the same signal."""
    if code >= 0:
        return code
    with suppress(OSError):  # SIGKILL has no handler.
        signal.signal(-code, signal.SIG_DFL)
    signal.raise_signal(-code)
    return 128 - code  # The first process of a container ignores the signal.
