"""The `concurrent` fuzzer passes on the real code, and detects injected bugs."""

from pathlib import Path

import pytest

from raftsql.engine.transactions.concurrent import ConcurrentTransaction
from raftsql.engine.writes.reservations import RowidReservations
from tests.fuzz.concurrent import run_round
from tests.support.overlap import assert_overlap_reached

SEED = 1


def skip_comparison(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("raftsql.engine.transactions.concurrent._digest", lambda result: b"")


def reuse_rowids(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RowidReservations, "avoid", lambda self, statement, user: statement)


def miss_dependency(patch: pytest.MonkeyPatch) -> None:
    """Inject a bug that omits the earliest write from each statement's replay dependencies."""
    dependencies = ConcurrentTransaction._dependencies
    patch.setattr(
        ConcurrentTransaction,
        "_dependencies",
        lambda self, statement: (steps := dependencies(self, statement)) and steps[1:],
    )


BUGS = {
    "skipped comparison": (skip_comparison, "not serializable"),
    "reused rowid": (reuse_rowids, "needless conflict in INSERTS"),
    "missed dependency": (miss_dependency, "needless conflict"),
}


@pytest.mark.slow
def test_round_passes(tmp_path: Path) -> None:
    assert_overlap_reached(run_round(tmp_path, SEED, lambda _: None))


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_detects_injected_bug(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bug: str) -> None:
    inject, failure = BUGS[bug]
    inject(monkeypatch)
    with pytest.raises(AssertionError, match=failure):
        run_round(tmp_path, SEED, lambda _: None)
