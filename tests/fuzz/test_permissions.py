"""The `permissions` fuzzer passes on the real code, and detects a plan that skips its check."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raftsql.engine.statements.compiler import CompiledStatement
from raftsql.engine.writes.plain import PlainPath
from raftsql.sql.commands import user_of
from tests.fuzz.permissions import ROOT, run_round
from tests.support.engine import make_plan

pytestmark = pytest.mark.slow

SEED = 1


def test_round_passes(tmp_path: Path) -> None:
    summary = run_round(tmp_path, SEED, lambda _: None)
    assert re.search(r" [1-9]\d* plain writes", summary), summary


def test_detects_plain_path_without_permissions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = PlainPath.plan

    def plan_as_root(self: PlainPath, sql: str, user: int) -> CompiledStatement:
        make_plan(self.uncommitted.writer, sql)
        return plan(self, sql, user_of(ROOT))

    monkeypatch.setattr(PlainPath, "plan", plan_as_root)
    with pytest.raises(AssertionError, match=r"may not|written by"):
        run_round(tmp_path, SEED, lambda _: None)
