"""Markers for parametrized tests."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest


def sample(cases: Iterable[Any], size: int = 1) -> list[Any]:
    """Mark all but the first `size` cases as slow, so that `make test` runs only a sample."""
    all_cases = list(cases)
    return [*all_cases[:size], *map(_mark_slow, all_cases[size:])]


def _mark_slow(case: Any) -> Any:
    values = case if isinstance(case, tuple) else (case,)
    return pytest.param(*values, marks=pytest.mark.slow)
