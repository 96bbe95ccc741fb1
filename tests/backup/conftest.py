from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.backup.archived import ArchivedCluster
from tests.support.running_replica import running


@pytest.fixture
async def archived(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ArchivedCluster]:
    monkeypatch.setattr("raftsql.backup.listing.SEGMENTS_PER_DIRECTORY", 2)
    async with running(tmp_path / "data", maintenance=False) as solo:
        archived = ArchivedCluster(solo, tmp_path)
        await archived.sql("CREATE TABLE t(a INTEGER PRIMARY KEY, b, c DEFAULT CURRENT_TIMESTAMP)")
        yield archived
