"""The registry and dispatcher for dot-commands.

Each command is a function with a `@command` decorator, and its docstring is its help text. The
decorator takes a usage line such as `.import FILE TABLE`. `.help` displays the usage line, the
dispatcher checks the arguments against it, and completion uses its placeholders to suggest values.
"""

import inspect
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftsql_common import platform
from raftsql_shell.output import CommandError, did_you_mean
from raftsql_shell.shell import Shell

type Handler = Callable[..., None]
"""The function that implements a command.

The function receives the shell, followed by the arguments that the command's usage line lists.
"""

HINTS: Final = {
    ".clone": "use .backup FILE",
    ".eqp": "put .explain before the statement",
    ".load": "raftsql does not support loadable extensions",
    ".open": "use .use DATABASE to switch databases, or .restore FILE to load a SQLite file",
    ".print": "use SELECT 'text'",
    ".save": "use .backup FILE",
    ".separator": "use .mode csv or .mode tsv",
    ".shell": "exit the shell to run a program, or pipe results with .output |PROGRAM",
    ".snapshot": "use .backup FILE to save a snapshot, or .compact to compact the log",
    ".system": "exit the shell to run a program, or pipe results with .output |PROGRAM",
    "\\copy": "use .import FILE TABLE, or .once FILE before a query",
    "\\d+": "use .describe TABLE or .schema TABLE",
    "\\x": "use .mode vertical, or end a statement with \\G",
}
"""Hints for commands that other shells have, such as sqlite3 and psql."""

ALIASES: Final = (
    (r"(?:help|\?|\\[?h])", ".help"),
    (r"(?:quit|exit|bye|\\q)", ".quit"),
    (r"(?:show\s+tables|\\dt?)", ".tables"),
    (r"(?:show\s+views|\\dv)", ".views"),
    (r"(?:show\s+(?:indexes|index|indices|keys)|\\di)", ".indexes"),
    (r"show\s+create\s+table\s+(\S+)", ".schema {}"),
    (r"(?:describe|desc|show\s+columns\s+from|\\d)\s+(\S+)", ".describe {}"),
    (r"\\timing", ".timer"),
    (r"(?:source|\\i)\s+(\S+)", ".read {}"),
    (r"\\o\s+(\S+)", ".output {}"),
    (r"(?:show\s+databases|\\l)", ".databases"),
    (r"(?:use|\\c)\s+([a-z][\w-]*)", ".use {}"),
    (r"\\c\s+(\S+)", ".connect {}"),
)
_PATTERNS: Final = [
    (re.compile(rf"\s*{pattern}\s*;*\s*\Z", re.IGNORECASE), command) for pattern, command in ALIASES
]


def command_for_alias(text: str) -> str:
    """Translate a psql or mysql command to a dot-command. Return "" for any other input.

    None of the aliases is valid SQL in SQLite. The aliases work only at the interactive prompt.
    """
    for pattern, command in _PATTERNS:
        if match := pattern.match(text):
            return command.format(*(group.rstrip(";") for group in match.groups()))
    return ""


@dataclass(frozen=True, slots=True)
class Command:
    name: str
    usage: str
    run: Handler
    raw: bool
    """Whether the command takes the rest of the line, unparsed, as a single argument."""

    @property
    def help(self) -> str:
        """Return the docstring without its indentation."""
        return inspect.cleandoc(self.run.__doc__ or "")

    @property
    def summary(self) -> str:
        return self.help.partition("\n")[0]


_registered: dict[str, Command] = {}


def command(usage: str, *, raw: bool = False) -> Callable[[Handler], Handler]:
    """Return a decorator that registers a function as a command.

    The first word of `usage` is the command's name.
    """

    def register(run: Handler) -> Handler:
        name = usage.partition(" ")[0]
        assert run.__doc__, f"{name} has no help"
        _registered[name] = Command(name, usage, run, raw)
        return run

    return register


def registry() -> dict[str, Command]:
    return dict(sorted(_registered.items()))


def find(name: str) -> Command:
    """Return the command that `name` identifies, either in full or as a unique prefix."""
    known = registry()
    if name in known:
        return known[name]
    if name in HINTS:
        raise CommandError(f"unknown command: {name}; {HINTS[name]}")
    matching = [other for other in known if other.startswith(name)] if len(name) > 1 else []
    if len(matching) == 1:
        return known[matching[0]]
    if 1 < len(matching) < 5:
        raise CommandError(
            f"ambiguous command: {name} matches {', '.join(matching[:-1])} and {matching[-1]}"
        )
    hint = did_you_mean(name, known, "try .help", cutoff=0.65)
    if matching:
        hint = f"did you mean {matching[0]}?"
    raise CommandError(f"unknown command: {name}; {hint}")


def run(shell: Shell, line: str) -> None:
    name, _, rest = line.partition(" ")
    selected = find(name.rstrip(";"))
    rest, expected = rest.strip(), selected.usage.split()[1:]
    if selected.raw:
        rest = rest.removesuffix(";").rstrip()
    arguments = ([rest] if rest else []) if selected.raw else words(rest)
    if len(arguments) > len(expected) and "..." not in selected.usage:
        raise CommandError(f"too many arguments; usage: {selected.usage}")
    if len(arguments) < sum(
        placeholder[0] != "[" and "]" not in placeholder for placeholder in expected
    ):
        raise CommandError(f"missing argument; usage: {selected.usage}")
    for argument, placeholder in zip(arguments, expected, strict=False):
        if placeholder.startswith("[--") and f"[{argument}]" not in expected:
            raise CommandError(f"usage: {selected.usage}")
    selected.run(shell, *arguments)


def words(text: str) -> list[str]:
    """Split a command's arguments at whitespace, honoring quotes as a POSIX shell does."""
    try:
        return platform.split_words(text.removesuffix(";"))
    except ValueError:
        raise CommandError("unterminated quote in the arguments") from None


def on_or_off(text: str) -> bool:
    if text.lower() in ("on", "yes", "true", "1"):
        return True
    if text.lower() in ("off", "no", "false", "0"):
        return False
    raise CommandError(f"invalid value: {text!r}; expected on or off")
