"""Checks that every pitfall in docs/internals/raft-pitfalls.md refers to tests that exist."""

import re
from pathlib import Path

HERE = Path(__file__).parent


def rows() -> list[tuple[int, str]]:
    """Return the number and the list of tests of each pitfall."""
    page = (HERE.parents[1] / "docs/internals/raft-pitfalls.md").read_text()
    matches = re.findall(r"^(\d+)\. .*?: (.*)$", page, re.MULTILINE)
    return [(int(number), tests) for number, tests in matches]


def exists(name: str) -> bool:
    if name.startswith("scripts/"):
        return (HERE / f"{name}.txt").is_file()
    file, _, test = name.partition("::")
    source = (HERE.parents[1] / file if "/" in file else HERE / file).read_text()
    return re.search(rf"^(def {test}\(|{test} = )", source, re.MULTILINE) is not None


def test_referenced_tests_exist() -> None:
    named = [name for _, tests in rows() for name in re.findall(r"`([^`]+)`", tests)]
    assert named
    assert [name for name in named if not exists(name)] == []


def test_every_pitfall_has_a_test_or_a_reason() -> None:
    bare = [number for number, tests in rows() if tests.strip(" -") == ""]
    assert bare == []
