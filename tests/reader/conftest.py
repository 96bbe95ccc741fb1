from collections.abc import Iterator
from pathlib import Path

import pytest

from raftsql.replica.reads import supervisor
from tests.reader.harness import MAX_HELD, Harness


@pytest.fixture
def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Harness]:
    monkeypatch.setattr(supervisor, "MAX_HELD_VIEWS", MAX_HELD)
    harness = Harness(tmp_path / "database")
    yield harness
    harness.close()
