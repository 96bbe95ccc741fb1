"""The entry point of the `raftsql` command.

If the first argument names a subcommand, that subcommand runs. Otherwise the SQL shell starts. The
module of a subcommand is imported on demand, so that `raftsql -c 'SELECT 1'` starts quickly.
"""

import argparse
import errno
import gc
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn
lazy import difflib
lazy import socket

import raftsql
from raftsql_common import platform
lazy from raftsql.cli import advise, backup, cert, cluster, database, recover, repair, run, up
lazy from raftsql.databases.host import HostServer
lazy from raftsql.engine.sqlite.fingerprint import fingerprint
lazy from raftsql.server import memory_limit, serve, settings
lazy from raftsql.sql import tree
lazy from raftsql_shell import program

INTERRUPTED: Final = 130
"""The conventional exit code of a process that was interrupted by Ctrl-C."""

_GROUPS: Final = {
    "running nodes": {
        "up": "Run a local cluster for development",
        "serve": "Run a node",
        "version": "Show the version and the SQL fingerprint",
    },
    "backup and restore": {
        "backup": "Back up one database or all of them while the cluster is running",
        "restore": "Restore one database or all of them from a backup or to a point in time",
        "history": "List recent writes in the archive, to find a point in time",
        "branch": "Restore a point in time into a new single-node cluster",
    },
    "monitoring": {
        "status": "Show the health of the cluster and list its members",
        "statements": "Show which statements take the most time",
        "advise": "Find the indexes that slow statements lack, by trying them on a copy",
        "verify": "Check that all nodes have identical data",
    },
    "databases and security": {
        "database": "Create, list, clone and drop databases",
        "user": "Manage users and permissions",
        "cert": "Create and renew TLS certificates",
    },
    "membership": {
        "members": "List the members of the cluster",
        "promote": "Promote a learner to a voter",
        "demote": "Demote a voter to a learner",
        "remove": "Permanently remove a node from the cluster",
        "transfer": "Transfer leadership to another node",
    },
    "maintenance and recovery": {
        "unlock": "Release the write lock, or cancel a statement or transaction",
        "compact": "Checkpoint a node's database and compact its Raft log",
        "clock": "Compare the log's clock with the nodes' clocks, or reset it",
        "repair": "Show nodes that are stuck, and choose whose data to keep",
        "recover": "Rebuild the cluster from one surviving node after losing quorum",
    },
    "experimental": {
        "run": "Redirect a Python program's SQLite files to a cluster (experimental)",
        "watch": "Stream committed changes as JSON lines (experimental)",
    },
}
"""The subcommands and their descriptions, under the headings of `--help`."""

COMMANDS: Final = {name: text for group in _GROUPS.values() for name, text in group.items()}

_SERVER_COMMANDS: Final = frozenset(
    {
        "serve",
        "up",
        "backup",
        "restore",
        "history",
        "branch",
        "verify",
        "advise",
        "version",
        "recover",
        "cert",
    }
)
"""The commands that require `raftsql[server]`. Other commands require only `raftsql[shell]`."""

_HINTS: Final = {
    "dump": "use `raftsql backup --sql FILE`",
    "init": "`raftsql up` starts a local cluster, and `raftsql serve` starts one node",
    "shell": "run `raftsql` without a command to open the SQL shell",
    "snapshot": "`raftsql backup FILE` saves a snapshot, and `raftsql compact` compacts the log",
}
"""Hints for commands that other databases have."""

_PROMPT_PACKAGES: Final = frozenset({"prompt_toolkit", "pygments"})

_GRPC_ENVIRONMENT: Final = {
    # grpcio logs failed handshakes to standard error. The commands report them more clearly.
    "GRPC_VERBOSITY": "NONE",
    # Child processes never use an inherited channel, so the fork handlers only add log lines.
    "GRPC_ENABLE_FORK_SUPPORT": "0",
}
"""Default environment variables for grpcio. Variables that the user has set are not changed."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code.

    An interrupt, a closed pipe, a full disk and a missing extra are handled without a traceback.
    """
    if os.getpid() == 1:  # A container's first process ignores every signal that has no handler.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    arguments = _command_first(list(sys.argv[1:] if argv is None else argv))
    command = arguments[0] if arguments and arguments[0] in COMMANDS else ""
    open_missing_streams()
    if command != "run":  # The program that it starts would inherit these variables.
        for name, value in _GRPC_ENVIRONMENT.items():
            os.environ.setdefault(name, value)
    _reuse_large_buffers()
    try:
        return _main(arguments)
    except KeyboardInterrupt:
        return INTERRUPTED
    except BrokenPipeError:
        return 1
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        problem = f"cannot write output: {error.strerror}"
    except ModuleNotFoundError as error:
        module = (error.name or "raftsql").partition(".")[0]
        if module.startswith("raftsql"):
            raise
        extra = (
            "server" if command in _SERVER_COMMANDS and module not in _PROMPT_PACKAGES else "shell"
        )
        problem = f"the package {module} is not installed: pip install 'raftsql[{extra}]'"
    finally:
        discard_unwritten_output()
    print(f"raftsql{command and ' '}{command}: {problem}", file=sys.stderr)
    return 1


def _reuse_large_buffers() -> None:
    """Make glibc reuse the memory of large messages instead of returning it to the kernel.

    A file transfer allocates several buffers for every chunk. By default, glibc releases them each
    time, and the resulting page faults take a third of the sender's CPU time. Freeing one larger
    block raises glibc's thresholds: see M_MMAP_THRESHOLD in mallopt(3).
    """
    bytes(8 << 20)


def _command_first(arguments: list[str]) -> list[str]:
    """Rewrite `--url URL COMMAND ...` as `COMMAND --url URL ...`."""
    match arguments:
        case ["--url", url, command, *rest] if command in COMMANDS:
            return [command, "--url", url, *rest]
        case [option, command, *rest] if option.startswith("--url=") and command in COMMANDS:
            return [command, option, *rest]
        case _:
            return arguments


def open_missing_streams() -> None:
    """Open /dev/null for standard streams that the parent process has closed."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: SIM115


def discard_unwritten_output() -> None:
    """Discard unwritable buffered output, to prevent a second error message when Python exits."""
    try:
        sys.stdout.flush()
    except OSError:
        with suppress(OSError):
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _main(arguments: list[str]) -> int:
    if arguments[:1] == ["--version"]:
        _print_version()
        return 0
    if arguments[:1] == ["help"]:
        arguments = [*arguments[1:2], "--help"]
    if arguments and arguments[0] in COMMANDS:
        code = _command(arguments)
        sys.stdout.flush()
        return code
    if arguments and (problem := _unknown_command(arguments[0])):
        print(f"raftsql: {problem}", file=sys.stderr)
        return 2
    return program.main(arguments, _GROUPS)


def _unknown_command(word: str) -> str:
    """Return an error message if `word` is a mistaken command rather than a host or an option."""
    if word.startswith("-") or not word.replace("-", "_").isidentifier():
        return ""
    for suggestion in difflib.get_close_matches(word, COMMANDS, n=1, cutoff=0.7):
        return (
            f"unknown command {word!r}; did you mean {suggestion}? "
            f"(To connect to a host with that name, use raftsql://{word}/)"
        )
    try:
        socket.getaddrinfo(word, None)
    except OSError, UnicodeError:
        hint = _HINTS.get(word, "`raftsql --help` lists the commands")
        return f"unknown command or host {word!r}; {hint}"
    return ""


def _print_version() -> None:
    print(f"raftsql {raftsql.__version__}")


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        """Report a mistake in one line, without the usage text."""
        self.exit(2, f"{self.prog}: {message}; see `{self.prog} --help`\n")


def _command(arguments: list[str]) -> int:
    name, *rest = arguments
    if platform.IS_WINDOWS and name in _SERVER_COMMANDS:
        print(
            f"raftsql {name}: this command is not supported on Windows; run it in WSL or in a"
            " container. To back up or restore from Windows, use .backup or .restore in the shell",
            file=sys.stderr,
        )
        return 2
    parser = _Parser(f"raftsql {name}", description=COMMANDS[name])
    match name:
        case "serve":
            return _serve(parser, rest)
        case "version":
            parser.parse_args(rest)
            _print_version()
            print(f"fingerprint: {fingerprint()}")
            return 0
        case "up":
            return up.run(name, parser, rest)
        case "run":
            return run.run(name, parser, rest)
        case "advise":
            return advise.run(name, parser, rest)
        case "cert":
            return cert.run(name, parser, rest)
        case "database":
            return database.run(name, parser, rest)
        case "repair":
            return repair.run(name, parser, rest)
        case "recover":
            return recover.run(name, parser, rest)
        case "backup" | "restore" | "history" | "branch" | "verify":
            return backup.run(name, parser, rest)
        case _:
            return cluster.run(name, parser, rest)


def _serve(parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    settings.add_flags(parser)
    options = parser.parse_args(arguments)
    resolve = partial(settings.resolve, options, os.environ, memory_limit.read_limit())
    try:
        configuration = resolve()
    except settings.SettingsError as error:
        print(f"raftsql serve: {error}", file=sys.stderr)
        return 2
    if options.print_config:
        print(settings.format_configuration(configuration))
        return 0
    gc.disable()  # Imports create no garbage. `serve.run` enables the collector again.
    reload = partial(resolve, configuration.settings)
    run_node = partial(serve.run, configuration, reload, HostServer)  # This imports the server.
    try:
        tree.load()
    except Exception as error:  # An unsupported version can fail in any way.
        print(
            f"raftsql serve: cannot create the SQL parser ({error}); run pip install"
            " 'raftsql[server]' to get a supported version of sqlglot",
            file=sys.stderr,
        )
        return 1
    outcome = run_node()
    if isinstance(outcome, serve.Restart):
        serve.restart()
    return outcome
