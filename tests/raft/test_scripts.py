"""Every script in scripts/ does what it did when its output was approved."""

from __future__ import annotations

import difflib
from pathlib import Path

import pytest

from tests.raft.script import performed
from tests.raft.verbs import Verbs

FOLDER = Path(__file__).parent / "scripts"
SCRIPTS = sorted(FOLDER.glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script(path: Path, request: pytest.FixtureRequest) -> None:
    approved = path.read_text()
    now = performed(approved)
    if request.config.getoption("rewrite", default=False):
        path.write_text(now)
        return
    difference = difflib.unified_diff(
        approved.splitlines(), now.splitlines(), "approved", "now", lineterm="", n=6
    )
    if approved != now:
        pytest.fail("\n".join([f"{path.name} does something else:", *difference]), pytrace=False)


def test_every_script_says_why_it_exists() -> None:
    silent = [path.name for path in SCRIPTS if not path.read_text().startswith("# ")]
    assert silent == []


def test_every_command_shows_how_it_is_written() -> None:
    """docs/internals/raft-scenarios.md leads there."""
    names = [name.removeprefix("do_") for name in dir(Verbs) if name.startswith("do_")]
    firsts = {name: (getattr(Verbs, f"do_{name}").__doc__ or "").split("\n")[0] for name in names}
    assert [name for name, first in firsts.items() if not first.startswith(name)] == []
    assert [name for name, first in firsts.items() if " : " not in first] == []
