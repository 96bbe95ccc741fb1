"""The subcommands of `raftsql`, and helpers for declaring their arguments."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypeAlias

if TYPE_CHECKING:
    from argparse import ArgumentParser

Flags: TypeAlias = dict[str, dict[str, Any]]
"""Command-line arguments by name, with the keyword arguments for `add_argument`."""


def switch(name: str, description: str) -> Flags:
    """Declare a flag that takes no value."""
    return {name: {"action": "store_true", "help": description}}


def add_arguments(parser: ArgumentParser, flags: Flags) -> None:
    for name, options in flags.items():
        parser.add_argument(name, **options)


URL: Final[Flags] = {
    "--url": {
        "help": "Cluster URL or HOST:PORT (default: $RAFTSQL_URL, or raftsql://127.0.0.1:4001/)"
    }
}
JSON: Final = switch("--json", "Print the result as JSON")
YES: Final = switch("--yes", "Do not ask for confirmation. Required without a terminal")
