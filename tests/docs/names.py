"""The public names of raftsql, taken from the code, and the pages that have to tell of them."""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Iterable
from contextlib import redirect_stdout, suppress
from io import StringIO
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import raftsql_driver
from raftsql.cli import main as cli_main
from raftsql.server import metrics, web
from raftsql.server.settings import OTHER_VARIABLES, SETTINGS
from raftsql_common import frames
from raftsql_driver import conninfo
from raftsql_shell import commands
from raftsql_shell import program as shell_command
from raftsql_shell.formats import MODES

DOCS = Path(__file__).parents[2] / "docs"
SUBCOMMANDS = ("add", "passwd", "remove", "grant", "revoke", "list")


class Named(NamedTuple):
    """A public name, and how a page would write it."""

    name: str
    written: str


class Kind(NamedTuple):
    """Names of one kind, and the pages that may tell about them."""

    title: str
    names: list[Named]
    homes: tuple[str, ...]


def word(name: str) -> str:
    """A name that is neither the beginning nor the end of a longer one."""
    return rf"(?<![\w.-]){re.escape(name)}(?![\w-])"


def named(names: Iterable[str]) -> list[Named]:
    """Names that a page writes as they are."""
    return [Named(name, word(name)) for name in names]


def helped(*arguments: str) -> list[str]:
    """The flags of a command, from its `--help`."""
    said = StringIO()
    wide = patch.dict(os.environ, COLUMNS="240")
    with wide, suppress(SystemExit), redirect_stdout(said):
        cli_main.main([*arguments, "--help"])
    found = re.findall(r"^ {2}(?:-h, )?(--?[\w-]+)", said.getvalue(), re.MULTILINE)
    return [flag for flag in found if flag != "--help"]


def flags() -> list[Named]:
    """The flags of all commands but `serve`, whose flags are settings."""
    found = []
    calls: list[tuple[str, ...]] = [
        (name,) for name in cli_main.COMMANDS if name not in ("serve", "user")
    ]
    calls += [("user", what) for what in SUBCOMMANDS]
    for call in calls:
        for flag in helped(*call):
            name = f"{' '.join(call)} {flag}"
            written = rf"(?s)(?=.*raftsql {call[0]}\b)(?=.*{word(flag)})"
            found.append(Named(name, written))
    return found


def errors() -> list[str]:
    """The exceptions of the driver."""
    classes = {name: getattr(raftsql_driver, name) for name in raftsql_driver.__all__}
    return [n for n, one in classes.items() if isinstance(one, type) and issubclass(one, Exception)]


def pages() -> list[Named]:
    """What a node serves over HTTP."""
    return named(re.findall(r'Route\("(/\w+)"', inspect.getsource(web)))


def kinds() -> list[Kind]:
    """All of it."""
    operating = ("reference/cli.md", "operations/security.md", "guides/console.md", "operations/runbooks/lost-quorum.md")
    shell = [
        flag
        for action in shell_command.parser()._actions
        for flag in action.option_strings
        if flag not in ("-h", "--help")
    ]
    settings = [*(one.name for one in SETTINGS), "--config", "--print-config"]
    variables = [f"RAFTSQL_{name}" for name in OTHER_VARIABLES]
    measured = [f"raftsql_{one.name}" for one in metrics.METRICS]
    others = [
        Named(f"raftsql.{name}", rf"\b{name}\b")
        for name in raftsql_driver.__all__
        if name not in errors()
    ]
    return [
        Kind("Commands", _commands(), operating),
        Kind("Flags of commands", flags(), operating),
        Kind("Settings of a node", named(settings), ("reference/configuration.md",)),
        Kind("Variables of the environment", named(variables), ("reference/configuration.md", "guides/driver.md")),
        Kind("Options of the shell", named(shell), ("guides/shell.md",)),
        Kind("Commands of the shell", named(commands.registry()), ("guides/shell.md",)),
        Kind("Formats of the shell", named(MODES), ("guides/shell.md",)),
        Kind("Options of a URL", named([*conninfo._OPTIONS, "host"]), ("guides/driver.md",)),
        Kind(
            "Levels of reads",
            named(one.name.lower() for one in frames.Consistency),
            ("concepts/consistency.md",),
        ),
        Kind("Errors", named(errors()), ("concepts/transactions.md", "guides/driver.md")),
        Kind("Other names of the driver", others, ("guides/driver.md", "guides/from-sqlite3.md")),
        Kind("Pages over HTTP", pages(), ("operations/monitoring.md",)),
        Kind("Metrics", named(measured), ("reference/metrics.md",)),
    ]


def _commands() -> list[Named]:
    return [Named(f"raftsql {name}", rf"raftsql {name}\b") for name in cli_main.COMMANDS]


def untold(kind: Kind) -> list[str]:
    """The names of a kind that none of its pages tells about."""
    return [one.name for one in kind.names if not is_told(one, kind.homes)]


def is_told(one: Named, homes: tuple[str, ...]) -> bool:
    """Whether a section of one of these pages has a name."""
    return any(re.search(one.written, text) for home in homes for text in sections(DOCS / home))


def sections(page: Path) -> list[str]:
    """What stands below each of a page's headings."""
    return re.split(r"^#{1,3} .+$", page.read_text("utf-8"), flags=re.MULTILINE)[1:]
