"""A few seeds of the serial oracle. `make serial-oracle` runs more."""

from collections.abc import Callable

import pytest

pytest.importorskip("greenlet")

from tests.driver.transactions import injected_bugs
from tests.serial_oracle.simulation import TRANSACTIONS, simulate

pytestmark = pytest.mark.slow

MAX_SEEDS = 30
"""The number of seeds within which an injected bug must appear."""


@pytest.mark.parametrize("seed", [0, 1, 2, 292])
def test_history_has_no_anomaly(seed: int) -> None:
    """With the last seed, a reader that holds the write lock sees a commit that is then lost."""
    anomalies, counts = simulate(seed)
    assert not anomalies
    assert counts["committed"] > TRANSACTIONS / 4
    assert counts["replays"]


@pytest.mark.parametrize(
    ("inject", "rule", "first_seed"),
    [
        (injected_bugs.no_comparison, "result", 0),
        (injected_bugs.doubt_is_ignored, "outcome", 0),
        (injected_bugs.any_claim_is_honored, "lock", 9),
    ],
)
def test_detects_injected_bug(
    monkeypatch: pytest.MonkeyPatch,
    inject: Callable[[pytest.MonkeyPatch], None],
    rule: str,
    first_seed: int,
) -> None:
    """`first_seed` skips the seeds that are known not to show the bug."""
    inject(monkeypatch)
    seeds = range(first_seed, first_seed + MAX_SEEDS)
    anomalies = (each for seed in seeds for each in simulate(seed).anomalies)
    assert any(each.rule == rule for each in anomalies)
