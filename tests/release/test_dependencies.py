"""Checks that constraints.txt pins every dependency. `make lint` checks the imports."""

import tomllib
from collections.abc import Iterable
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())


def requirements(*lists: Iterable[object]) -> list[Requirement]:
    parsed = [Requirement(line) for lines in lists for line in lines if isinstance(line, str)]
    return [requirement for requirement in parsed if requirement.name != "raftsql"]


RUNTIME = requirements(
    PYPROJECT["project"]["dependencies"], *PYPROJECT["project"]["optional-dependencies"].values()
)
UNPINNED_GROUPS = "imports", "release"
"""The tools that the Makefile installs in a separate environment."""
DEVELOPMENT = requirements(
    *(
        group
        for name, group in PYPROJECT["dependency-groups"].items()
        if name not in UNPINNED_GROUPS
    )
)


def test_constraints_satisfy_pyproject() -> None:
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pinned = {
        canonicalize_name(pin.name): str(pin.specifier).removeprefix("==")
        for pin in requirements(line for line in lines if not line.startswith("#"))
        if pin.marker is None or pin.marker.evaluate()
    }
    outdated = [
        str(requirement)
        for requirement in RUNTIME + DEVELOPMENT
        if requirement.marker is None or requirement.marker.evaluate()
        if (version := pinned.get(canonicalize_name(requirement.name))) is None
        or version not in requirement.specifier
    ]
    assert outdated == [], "run `make constraints`"
