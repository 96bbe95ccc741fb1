"""Runs a test once on the plain path, and once on the general path.

A node runs a statement on the plain path only from its third use, which few tests reach. A module
whose tests apply to both paths sets `pytestmark = BOTH_PATHS`. That affects every state machine in
the test's process:

- In the `plain` variant, each statement has a plan at its first use, as if an administrator had run
  it before. The test fails if its body gives the plain path no plain statement.
- In the `general` variant, the plain path declines every job.

`only_path` marks a test to which one of the variants doesn't apply.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, Final, Literal

import pytest

from raftsql.engine.statements.compiler import CompiledStatement
from raftsql.engine.writes.plain import PlainPath, obstacle, savepoint_plan
from raftsql.engine.writes.uncommitted import UncommittedWork
from raftsql.replica.write_queue import batches
from raftsql.sql.commands import Statement
from tests.support.engine import Log, make_plan

BOTH_PATHS: Final = pytest.mark.usefixtures("write_path")

_PLAIN_STATEMENTS: Final = pytest.StashKey[list[str]]()


def only_path(path: Literal["plain", "general"]) -> pytest.MarkDecorator:
    """Return a marker that runs a test on one path."""
    return pytest.mark.parametrize("write_path", [path], indirect=True)


@pytest.fixture(params=["plain", "general"])
def write_path(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Select the path that writes take, and return its name."""
    if request.param == "general":
        monkeypatch.setattr(UncommittedWork, "admits_plain_work", False)
        return "general"
    statements = request.node.stash[_PLAIN_STATEMENTS] = []
    find_plan = PlainPath.plan

    def known_obstacle(uncommitted: UncommittedWork, statement: Any) -> Any:
        if isinstance(statement, Statement) and not uncommitted.writer.is_stopped:
            make_plan(uncommitted.writer, statement.sql)
        return obstacle(uncommitted, statement)

    def known_plan(self: PlainPath, sql: str, user: int) -> CompiledStatement:
        if savepoint_plan(sql) or known_obstacle(self.uncommitted, Statement(sql)) is None:
            statements.append(sql)
        return find_plan(self, sql, user)

    monkeypatch.setattr(PlainPath, "plan", known_plan)
    monkeypatch.setattr(batches, "obstacle", known_obstacle)
    monkeypatch.setattr(Log, "tries_plain_path", True)
    return "plain"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    """Fail the plain variant of a test if only its fixtures have used the plain path."""
    statements = item.stash.get(_PLAIN_STATEMENTS, None)
    if statements is not None:
        statements.clear()
    yield
    if statements == []:
        pytest.fail('nothing ran on the plain path; if that is right, use only_path("general")')
