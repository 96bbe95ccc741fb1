"""Fixtures for the engine tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.engine import Harness


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[Harness]:
    harness = Harness(tmp_path / "a.db")
    yield harness
    harness.machine.close()
