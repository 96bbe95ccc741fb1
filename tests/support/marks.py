"""Markers for parametrized tests."""

from collections.abc import Iterable
from typing import Any

import pytest


def sample(cases: Iterable[Any], size: int = 1) -> list[Any]:
    """Mark all but the first `size` cases as slow, so that `make test` runs only a sample."""
    all_cases = list(cases)
    return [*all_cases[:size], *(_mark(case, pytest.mark.slow) for case in all_cases[size:])]


def nightly(*cases: Any) -> list[Any]:
    """Mark the cases as nightly. Use this for additional seeds of a randomized test."""
    return [_mark(case, pytest.mark.nightly) for case in cases]


def _mark(case: Any, mark: pytest.MarkDecorator) -> Any:
    values = case if isinstance(case, tuple) else (case,)
    return pytest.param(*values, marks=mark)
