"""The commands that begin with a dot. Each is a function, and its docstring is its help.

A command's usage line is shown by `.help`, compared with the documentation by a test, and used by
completion, which knows what a TABLE or a FILE is.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Final, TypeAlias

from raftsql_shell.output import CommandError, did_you_mean

if TYPE_CHECKING:
    from raftsql_shell.shell import Shell

Run: TypeAlias = "Callable[..., None]"
"""Called with the shell and the arguments that the usage names."""

MODULES: Final = ("sql", "session", "cluster")

SQLITE3_COMMANDS: Final = {
    ".clone": "write .backup FILE",
    ".databases": "a cluster has one database, and .connect tells which",
    ".eqp": "write .explain before the statement",
    ".load": "no extension can be the same on every node",
    ".open": "write .connect URL for another cluster, or .restore FILE to take over a file",
    ".print": "write SELECT 'text'",
    ".save": "write .backup FILE",
    ".separator": "write .mode csv, or .mode tsv",
    ".shell": "leave the prompt for that, or write .output |PROGRAM",
    ".system": "leave the prompt for that, or write .output |PROGRAM",
}
"""Commands of sqlite3's shell, with their equivalents here."""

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
    (r"\\c\s+(\S+)", ".connect {}"),
)
_PATTERNS: Final = [
    (re.compile(rf"\s*{pattern}\s*;*\s*\Z", re.IGNORECASE), command) for pattern, command in ALIASES
]


def command_for_alias(text: str) -> str:
    """Return the equivalent of a command of psql or mysql, or an empty text.

    SQLite knows none of these words. Only the prompt accepts them.
    """
    for pattern, command in _PATTERNS:
        if found := pattern.match(text):
            return command.format(*(each.rstrip(";") for each in found.groups()))
    return ""


@dataclass(frozen=True, slots=True)
class Command:
    name: str
    usage: str
    run: Run
    raw: bool
    """Its argument is the rest of the line, with quotes and spaces."""

    @property
    def help(self) -> str:
        """Return the docstring without its indentation."""
        lines = (self.run.__doc__ or "").strip().splitlines()
        return "\n".join(line.removeprefix("    ") for line in lines)

    @property
    def summary(self) -> str:
        return self.help.partition("\n")[0]


_registered: dict[str, Command] = {}


def command(usage: str, *, raw: bool = False) -> Callable[[Run], Run]:
    """Register a function as a command. The first word of the usage is its name."""

    def register(run: Run) -> Run:
        name = usage.partition(" ")[0]
        assert run.__doc__, f"{name} has no help"
        _registered[name] = Command(name, usage, run, raw)
        return run

    return register


@cache
def registry() -> dict[str, Command]:
    for module in MODULES:
        import_module(f"{__name__}.{module}")
    return dict(sorted(_registered.items()))


def find(name: str) -> Command:
    """Return the command of this name, or the only one that begins with it."""
    known = registry()
    if name in known:
        return known[name]
    if name in SQLITE3_COMMANDS:
        raise CommandError(f"there is no command {name}; {SQLITE3_COMMANDS[name]}")
    matching = [each for each in known if each.startswith(name)] if len(name) > 1 else []
    if len(matching) == 1:
        return known[matching[0]]
    if 1 < len(matching) < 5:
        raise CommandError(f"{name} may be {', '.join(matching[:-1])} or {matching[-1]}")
    hint = did_you_mean(name, known, "try .help", cutoff=0.65)
    if matching:
        hint = f"did you mean {matching[0]}?"
    raise CommandError(f"there is no command {name}; {hint}")


def run(shell: Shell, line: str) -> None:
    name, _, rest = line.partition(" ")
    found = find(name.rstrip(";"))
    rest, expected = rest.strip(), found.usage.split()[1:]
    if found.raw:
        rest = rest.removesuffix(";").rstrip()
    arguments = ([rest] if rest else []) if found.raw else words(rest)
    if len(arguments) > len(expected) and "..." not in found.usage:
        raise CommandError(f"too many arguments; usage: {found.usage}")
    if len(arguments) < sum(each[0] != "[" and "]" not in each for each in expected):
        raise CommandError(f"an argument is missing; usage: {found.usage}")
    for given, each in zip(arguments, expected, strict=False):
        if each.startswith("[--") and given != each[1:-1]:
            raise CommandError(f"usage: {found.usage}")
    found.run(shell, *arguments)


def words(text: str) -> list[str]:
    """Split arguments; quotes keep words together."""
    import shlex  # Imported here because `raftsql -c` does not need it.

    try:
        return shlex.split(text.removesuffix(";"))
    except ValueError:
        raise CommandError("a quote is never closed") from None


def on_or_off(text: str) -> bool:
    if text.lower() in ("on", "yes", "true", "1"):
        return True
    if text.lower() in ("off", "no", "false", "0"):
        return False
    raise CommandError(f"{text!r}: expected on or off")
