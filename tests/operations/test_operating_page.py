"""The pages for operators say what is so: commands have the flags they use, fields are there."""

from __future__ import annotations

import argparse
import re
import shlex
from contextlib import redirect_stderr
from io import StringIO
from pathlib import Path

import pytest

from raftsql.cli import add_arguments, main
from raftsql.server.metrics import METRICS, table
from raftsql.server.settings import SETTINGS, add_flags
from raftsql.server.status import MemberStatus, NodeStatus, WriterHolder
from tests.operations.page import PAGE
from tests.server.test_node import led, running


def commands() -> list[str]:
    """Each indented line that begins with the program's name, without what the shell does."""
    page = re.sub(r" \\\n +", " ", PAGE)  # Some go on in the next line.
    lines = re.findall(r"^    (raftsql [a-z][^#|&\n]*)", page, re.MULTILINE)
    found = [line.strip() for line in lines if "serve:" not in line]
    assert len(found) > 20
    return found


def words_of(command: str) -> list[str]:
    words = shlex.split(command.replace("…", "x").replace("$PRODUCTION", "h:1"))[1:]
    return [word for word in words if word != "x" or words[0] == "serve"]


@pytest.mark.parametrize("command", commands())
def test_a_command_of_the_page_is_understood(command: str, tmp_path: Path) -> None:
    """Asked of nobody: what is not understood ends with 2 before anybody is asked."""
    name, *arguments = words_of(command)
    assert name in main.COMMANDS
    if name in ("serve", "up"):
        parser = argparse.ArgumentParser()
        if name == "serve":
            add_flags(parser)
        else:
            from raftsql.cli import up

            add_arguments(parser, up.FLAGS)
        parser.parse_args(arguments)
        return
    if name == "version":
        assert main.main([name, *arguments]) == 0
        return
    if name == "recover":
        arguments[arguments.index("--data-dir") + 1] = str(tmp_path / "absent")
    elif "--url" in arguments:
        arguments[arguments.index("--url") + 1] = "127.0.0.1:1"
    else:
        arguments += ["--url", "127.0.0.1:1"]
    said = StringIO()
    with redirect_stderr(said):
        try:
            code = main.main([name, *arguments])
        except SystemExit as end:
            code = int(str(end.code))
    assert code in (1, 3), said.getvalue()


def fields() -> set[str]:
    table = PAGE.split("<!-- status -->")[1].split("<!-- end of status -->")[0]
    firsts = [row.split("|")[1] for row in table.splitlines() if row.startswith("| `")]
    return {name for first in firsts for name in re.findall(r"`(\w+)`", first)}


async def test_every_field_of_a_status_is_on_the_page_and_the_reverse(tmp_path: Path) -> None:
    assert fields() == set(NodeStatus.__struct_fields__)
    row = next(line for line in PAGE.splitlines() if line.startswith("| `members` |"))
    assert all(f"`{name}`" in row for name in MemberStatus.__struct_fields__)
    async with running(tmp_path, "--archive-to", str(tmp_path / "b")) as host:
        await led(host)
        assert host.archiver is not None
        archive = next(line for line in PAGE.splitlines() if line.startswith("| `archive` |"))
        assert all(f"`{name}`" in archive for name in host.archiver.status())


def test_the_table_of_metrics_is_the_definitions() -> None:
    page = Path(__file__).parents[2] / "docs/reference/metrics.md"
    assert table() in page.read_text(), "make configuration"


def test_settings_named_on_the_page_exist() -> None:
    known = {setting.name for setting in SETTINGS}
    named = set(re.findall(r"`(\w+_(?:ms|max|entries|seconds|to|keep|format))`", PAGE))
    assert len(named) > 5
    metrics = {n for n in named if n.startswith("raftsql_")}
    assert {n.removeprefix("raftsql_") for n in metrics} <= {one.name for one in METRICS}
    held = set(WriterHolder.__struct_fields__)
    assert named - metrics - fields() - held - {"age_seconds"} <= known
