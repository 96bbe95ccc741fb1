"""Runs each script in scripts/, and compares the result with its expected output."""

import difflib
from pathlib import Path

import pytest

from tests.raft.commands import Commands
from tests.raft.script import run_script

DIRECTORY = Path(__file__).parent / "scripts"
SCRIPTS = sorted(DIRECTORY.glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script(path: Path, request: pytest.FixtureRequest) -> None:
    expected = path.read_text()
    actual = run_script(expected)
    if request.config.getoption("rewrite", default=False):
        path.write_text(actual)
        return
    difference = difflib.unified_diff(
        expected.splitlines(), actual.splitlines(), "expected", "actual", lineterm="", n=6
    )
    if expected != actual:
        pytest.fail("\n".join([f"unexpected output of {path.name}:", *difference]), pytrace=False)


def test_every_script_starts_with_a_comment() -> None:
    uncommented = [path.name for path in SCRIPTS if not path.read_text().startswith("# ")]
    assert uncommented == []


def test_every_command_documents_its_usage() -> None:
    """docs/internals/raft-scenarios.md uses the commands' docstrings as the command reference."""
    names = [name.removeprefix("do_") for name in dir(Commands) if name.startswith("do_")]
    usages = {
        name: (getattr(Commands, f"do_{name}").__doc__ or "").split("\n")[0] for name in names
    }
    assert [name for name, usage in usages.items() if not usage.startswith(name)] == []
    assert [name for name, usage in usages.items() if " : " not in usage] == []
