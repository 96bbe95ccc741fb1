"""Collects raftsql's public names from the code, and checks that the reference documents them."""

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
from raftsql_common.request_options import Consistency
from raftsql_driver import conninfo
from raftsql_shell import commands
from raftsql_shell import program as shell_command
from raftsql_shell.formats import MODES

DOCS = Path(__file__).parents[2] / "docs"
SUBCOMMANDS = ("add", "passwd", "remove", "grant", "revoke", "list")


class PublicName(NamedTuple):
    """A public name and the regular expression that finds it in a page."""

    name: str
    pattern: str


class Category(NamedTuple):
    """A category of public names, and the pages that may document them."""

    title: str
    names: list[PublicName]
    pages: tuple[str, ...]


def word(name: str) -> str:
    """Return a pattern that matches `name`, but not as part of a longer name."""
    return rf"(?<![\w.-]){re.escape(name)}(?![\w-])"


def named(names: Iterable[str]) -> list[PublicName]:
    """Return a PublicName for each name that must appear verbatim."""
    return [PublicName(name, word(name)) for name in names]


def help_flags(*arguments: str) -> list[str]:
    """Return the flags listed by a command's `--help`."""
    output = StringIO()
    wide = patch.dict(os.environ, COLUMNS="240")
    with wide, suppress(SystemExit), redirect_stdout(output):
        cli_main.main([*arguments, "--help"])
    result = re.findall(r"^ {2}(?:-h, )?(--?[\w-]+)", output.getvalue(), re.MULTILINE)
    return [flag for flag in result if flag != "--help"]


def flags() -> list[PublicName]:
    """Return the flags of all commands except `serve`, whose flags are settings."""
    result = []
    calls: list[tuple[str, ...]] = [
        (name,) for name in cli_main.COMMANDS if name not in ("serve", "user", "cert")
    ]
    calls += [("user", subcommand) for subcommand in SUBCOMMANDS]
    calls += [("cert", subcommand) for subcommand in ("create-ca", "create-node", "renew")]
    for call in calls:
        for flag in help_flags(*call):
            name = f"{' '.join(call)} {flag}"
            pattern = rf"(?s)(?=.*raftsql {call[0]}\b)(?=.*{word(flag)})"
            result.append(PublicName(name, pattern))
    return result


def errors() -> list[str]:
    """Return the names of the driver's exception classes."""
    classes = {name: getattr(raftsql_driver, name) for name in raftsql_driver.__all__}
    return [
        n for n, item in classes.items() if isinstance(item, type) and issubclass(item, Exception)
    ]


def http_endpoints() -> list[PublicName]:
    """Return the paths of a node's monitoring endpoints."""
    return named(re.findall(r'Route\("(/\w+)"', inspect.getsource(web)))


def categories() -> list[Category]:
    """Return all categories of public names."""
    cli_pages = (
        "reference/cli.md",
        "operations/security.md",
        "guides/console.md",
        "operations/runbooks/lost-quorum.md",
    )
    shell = [
        flag
        for action in shell_command.parser()._actions
        for flag in action.option_strings
        if flag not in ("-h", "--help")
    ]
    settings = [*(item.name for item in SETTINGS), "--config", "--print-config"]
    variables = [f"RAFTSQL_{name}" for name in OTHER_VARIABLES]
    metric_names = [f"raftsql_{item.name}" for item in metrics.METRICS]
    return [
        Category("Commands", _commands(), cli_pages),
        Category("Command flags", flags(), cli_pages),
        Category("Node settings", named(settings), ("reference/configuration.md",)),
        Category(
            "Environment variables",
            named(variables),
            ("reference/configuration.md", "reference/connection.md"),
        ),
        Category("Shell options", named(shell), ("reference/shell.md",)),
        Category("Shell commands", named(commands.registry()), ("reference/shell.md",)),
        Category("Shell formats", named(MODES), ("reference/shell.md",)),
        Category("URL options", named([*conninfo._OPTIONS, "host"]), ("reference/connection.md",)),
        Category(
            "Consistency levels",
            named(item.name.lower() for item in Consistency),
            ("concepts/consistency.md",),
        ),
        Category("Errors", named(errors()), ("reference/errors.md",)),
        Category("HTTP endpoints", http_endpoints(), ("operations/monitoring.md",)),
        Category("Metrics", named(metric_names), ("reference/metrics.md",)),
    ]


def _commands() -> list[PublicName]:
    return [PublicName(f"raftsql {name}", rf"raftsql {name}\b") for name in cli_main.COMMANDS]


def undocumented(category: Category) -> list[str]:
    """Return the public names in a category that are missing from all of the category's pages."""
    return [item.name for item in category.names if not is_documented(item, category.pages)]


def is_documented(item: PublicName, pages: tuple[str, ...]) -> bool:
    """Return whether a section of one of the pages mentions the name."""
    return any(re.search(item.pattern, text) for page in pages for text in sections(DOCS / page))


def sections(page: Path) -> list[str]:
    """Split a page at its headings, and return the text of each section."""
    return re.split(r"^#{1,3} .+$", page.read_text("utf-8"), flags=re.MULTILINE)[1:]
