"""The subcommands of `raftsql`, and the helpers that they share."""

import signal
from argparse import SUPPRESS, ArgumentParser
from typing import Any, Final

type Flags = dict[str, dict[str, Any]]
"""Command-line arguments by name, with the keyword arguments for `add_argument`."""


def switch(name: str, description: str) -> Flags:
    """Declare a flag that takes no value."""
    return {name: {"action": "store_true", "help": description}}


def add_arguments(parser: ArgumentParser, flags: Flags) -> None:
    for name, options in flags.items():
        parser.add_argument(name, **options)


def add_subcommands(parser: ArgumentParser, subcommands: dict[str, tuple[str, Flags]]) -> None:
    """Declare subcommands, each with a description, its arguments and `--url`."""
    add_arguments(parser, URL)
    actions = parser.add_subparsers(
        dest="action", required=True, metavar="COMMAND", prog=parser.prog
    )
    # Without SUPPRESS, a subcommand's default would overwrite a --url that comes before it.
    url = {"--url": URL["--url"] | {"default": SUPPRESS}}
    for action, (text, flags) in subcommands.items():
        add_arguments(actions.add_parser(action, help=text, description=text), url | flags)


def interrupt_on_termination() -> None:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that a command removes its temporary files."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # `nohup` ignores the signal.
            signal.signal(number, signal.default_int_handler)


URL: Final[Flags] = {
    "--url": {
        "help": "Cluster URL or HOST:PORT (default: $RAFTSQL_URL, or raftsql://127.0.0.1:4001/)"
    }
}
JSON: Final = switch("--json", "Print the result as JSON")
YES: Final = switch("--yes", "Do not ask for confirmation. Required without a terminal")
