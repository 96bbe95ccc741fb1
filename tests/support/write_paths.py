"""Runs a test once on the inline path, and once on the slow path.

A node runs a statement on the inline path only from its third use, which few tests reach. A module
whose tests apply to both paths sets `pytestmark = BOTH_PATHS`. That affects every state machine in
the test's process:

- In the `inline` variant, each statement has a plan at its first use, as if an administrator had
  run it before. The test fails if its body gives the inline path nothing to run.
- In the `slow` variant, the inline path declines every job.

`only_path` marks a test to which one of the variants doesn't apply.
"""

from collections.abc import Generator
from typing import Any, Final, Literal

import pytest

from raftsql.engine.statements.compiler import CompiledStatement
from raftsql.engine.writes.inline import InlinePath, savepoint_plan, slow_path_reason
from raftsql.engine.writes.uncommitted import UncommittedWork
from raftsql.replica.write_queue import batches
from raftsql_common.stored_types import Statement
from tests.support.engine import Log, make_plan

BOTH_PATHS: Final = pytest.mark.usefixtures("write_path")

_INLINE_STATEMENTS: Final = pytest.StashKey[list[str]]()


def only_path(path: Literal["inline", "slow"]) -> pytest.MarkDecorator:
    """Return a marker that runs a test on one path."""
    return pytest.mark.parametrize("write_path", [path], indirect=True)


@pytest.fixture(params=["inline", "slow"])
def write_path(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Select the path that writes take, and return its name."""
    if request.param == "slow":
        monkeypatch.setattr(UncommittedWork, "admits_inline_work", False)
        return "slow"
    statements = request.node.stash[_INLINE_STATEMENTS] = []
    find_plan = InlinePath.plan

    def known_reason(uncommitted: UncommittedWork, statement: Any) -> Any:
        if isinstance(statement, Statement) and not uncommitted.writer.is_stopped:
            make_plan(uncommitted.writer, statement.sql)
        return slow_path_reason(uncommitted, statement)

    def known_plan(self: InlinePath, sql: str, user: int) -> CompiledStatement:
        if savepoint_plan(sql) or known_reason(self.uncommitted, Statement(sql)) is None:
            statements.append(sql)
        return find_plan(self, sql, user)

    monkeypatch.setattr(InlinePath, "plan", known_plan)
    monkeypatch.setattr(batches, "slow_path_reason", known_reason)
    monkeypatch.setattr(Log, "tries_inline_path", True)
    return "inline"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Fail the inline variant of a test if only its fixtures have used the inline path."""
    statements = item.stash.get(_INLINE_STATEMENTS, None)
    if statements is not None:
        statements.clear()
    yield
    if statements == []:
        pytest.fail('nothing ran on the inline path; if that is right, use only_path("slow")')
