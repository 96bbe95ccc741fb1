"""Checks that the shell reference is complete, and that the help text fits on the screen."""

import dataclasses
import re
from collections.abc import Iterable
from pathlib import Path

import pytest

from raftsql_driver.conninfo import LEVELS
from raftsql_shell import commands
from raftsql_shell.config import ShellConfig
from raftsql_shell.formats import FORMATS
from raftsql_shell.program import parser

TEXT = (Path(__file__).parents[2] / "docs/reference/shell.md").read_text(encoding="utf-8")
PLAIN = TEXT.replace("\\|", "|")


def problems(known: Iterable[commands.dispatch.Command], text: str) -> list[str]:
    """Return the problems with the commands' help text and documentation."""
    messages = []
    for command in known:
        if f"| `{command.usage}` |" not in text:
            messages.append(f"{command.name} is not documented with its usage")
        if not command.summary.endswith(".") or len(command.summary) > 66:
            messages.append(f"{command.name}: the summary must be one short sentence")
        if any(len(line) > 96 for line in command.help.splitlines()):
            messages.append(f"{command.name}: the help text is too wide")
    return messages


def test_every_command_has_help_and_is_documented() -> None:
    assert problems(commands.registry().values(), PLAIN) == []


def test_detects_command_without_help_or_documentation() -> None:
    def undocumented(shell: object, arguments: list[str]) -> None:
        pass

    new = commands.dispatch.Command(".new", ".new [THING]", undocumented, raw=False)
    assert problems([new], PLAIN) == [
        ".new is not documented with its usage",
        ".new: the summary must be one short sentence",
    ]
    with pytest.raises(AssertionError, match=r"\.new has no help"):
        commands.dispatch.command(".new [THING]")(undocumented)


def test_every_documented_command_exists() -> None:
    documented = set(re.findall(r"^\| `(\.\w+)", PLAIN, re.MULTILINE))
    assert documented == set(commands.registry())


def test_every_command_is_in_one_help_group() -> None:
    grouped = " ".join(commands.control.HELP_GROUPS.values()).split()
    assert sorted(grouped) == list(commands.registry())


def test_every_format_is_documented() -> None:
    missing = [
        mode
        for mode, (_, description) in FORMATS.items()
        if f"| `{mode}` | {description[:20]}" not in PLAIN
    ]
    assert missing == []


def test_every_option_is_documented() -> None:
    flags = [
        flag
        for action in parser()._actions
        for flag in action.option_strings
        if flag not in ("-h", "--help")
    ]
    assert [flag for flag in flags if f"`{flag}" not in PLAIN] == []


def test_every_import_option_is_documented() -> None:
    flags = re.findall(r"--[a-z-]+", commands.registry()[".import"].help)
    assert [flag for flag in flags if f"`{flag}" not in PLAIN] == []


def test_every_setting_is_documented() -> None:
    names = [field.name for field in dataclasses.fields(ShellConfig)]
    assert [name for name in names if f"| `{name}` |" not in PLAIN] == []


def test_every_consistency_level_is_documented() -> None:
    assert [level for level in LEVELS if f"`{level}`" not in PLAIN] == []
