"""The catalog workload must detect the bugs of a fake cluster."""

import asyncio
from typing import Any

import pytest

from raftsql_shell.admin import AdminClient
from raftsql_shell.output import CommandError
from tests.faults.workloads import catalog
from tests.faults.workloads.catalog import ABSENT, EMPTY, Catalog
from tests.faults.workloads.workload import Endpoints

BUGS = ["empty clone", "failed clone is partial", "ignored drop", "inherited data", "lost create"]


class FakeCatalog(Catalog):
    """Runs the workload on a dictionary, for ten changes."""

    def __init__(self, bug: str | None) -> None:
        super().__init__(seed=1)
        self.bug, self.changes = bug, 0
        self.databases: dict[str, Any] = {}
        self.dropped: dict[str, Any] = {}

    def call(self, method: str, *, seconds: float, name: str, source: str = "") -> None:
        self.changes += 1
        self.stopped = self.changes == 10
        match method, self.bug:
            case ("DropDatabase", "ignored drop") | (_, "lost create"):
                pass
            case "DropDatabase", _:
                self.dropped[name] = self.databases.pop(name)
            case _, "inherited data" if name in self.dropped:
                self.databases[name] = self.dropped[name]
            case _, "empty clone":
                self.databases[name] = EMPTY
            case _, "failed clone is partial" if source:
                self.databases[name] = self.databases[source][:2]
                raise CommandError("the leader has changed")
            case _:
                self.databases[name] = self.databases.get(source, EMPTY)

    async def _read(self, name: str, fill: int) -> object:
        if fill and self.databases[name] == EMPTY:
            self.databases[name] = [(fill,)] * 4
        return self.databases.get(name, ABSENT)


@pytest.mark.parametrize("bug", [None, *BUGS])
def test_reports_violations_only_for_bugs(bug: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    workload = FakeCatalog(bug)
    monkeypatch.setattr(AdminClient, "call", workload.call)
    monkeypatch.setattr(catalog, "RETRY_S", 0)
    asyncio.run(workload.work(0, Endpoints(["127.0.0.1:1"])))
    assert bool(workload.violations()) == (bug is not None)
