"""Divides the tests into the tiers `fast`, `slow` and `nightly`, by their markers.

Markers are known only after a module has been imported. To save that time, `--tier fast` skips the
modules whose source shows that they have no fast test. Every other run checks that shortcut.
"""

import re
from pathlib import Path
from typing import Final

import pytest

_MARKS_MODULE_AS_SLOW: Final = re.compile(r"^pytestmark = .*mark\.(e2e|slow|nightly)", re.MULTILINE)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=("fast", "slow", "nightly"), help="run only this tier")


def _tier_of(item: pytest.Item) -> str:
    marks = {mark.name for mark in item.iter_markers()}
    if "nightly" in marks:
        return "nightly"
    return "slow" if marks & {"e2e", "slow"} and "smoke" not in marks else "fast"


def _has_no_fast_test(module: Path) -> bool:
    source = module.read_text(encoding="utf-8")
    return "mark.smoke" not in source and bool(_MARKS_MODULE_AS_SLOW.search(source))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_candidate = config.getoption("tier") == "fast" and collection_path.match("test_*.py")
    return True if is_candidate and _has_no_fast_test(collection_path) else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tiers = {item: _tier_of(item) for item in items}
    for module in {item.path for item in items if tiers[item] == "fast"}:
        if _has_no_fast_test(module):
            raise pytest.UsageError(f"`make test` would skip {module}: spell out pytest.mark.smoke")
    if tier := config.getoption("tier"):
        items[:] = [item for item in items if tiers[item] == tier]
