"""The `permissions` fuzzer passes on the real code, and detects a plan that skips its check."""

import re
from pathlib import Path

import pytest

from raftsql.engine.statements.compiler import CompiledStatement
from raftsql.engine.writes.inline import InlinePath
from raftsql.sql.commands import user_of
from tests.fuzz.permissions import ROOT, run_round
from tests.support.engine import make_plan

pytestmark = pytest.mark.slow

SEED = 1


def test_round_passes(tmp_path: Path) -> None:
    summary = run_round(tmp_path, SEED, lambda _: None)
    assert re.search(r" [1-9]\d* inline writes", summary), summary


def test_round_passes_if_one_path_replays_large_transaction(tmp_path: Path) -> None:
    assert "allowed" in run_round(tmp_path, 118, lambda _: None)


def test_detects_inline_path_without_permissions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = InlinePath.plan

    def plan_as_root(self: InlinePath, sql: str, user: int) -> CompiledStatement:
        make_plan(self.uncommitted.writer, sql)
        return plan(self, sql, user_of(ROOT))

    monkeypatch.setattr(InlinePath, "plan", plan_as_root)
    with pytest.raises(AssertionError, match=r"may not|written by"):
        run_round(tmp_path, SEED, lambda _: None)
