"""A few seeds of the archive's simulator. `make simulate-archive` runs many."""

import pytest

from tests.simulator.archive.cluster import Failure
from tests.simulator.archive.injected_bugs import BUGS
from tests.simulator.archive.simulation import simulate
from tests.support.marks import sample

pytestmark = pytest.mark.timeout(300)


@pytest.mark.parametrize("seed", sample(range(10), 3))
def test_restores_are_exact_or_refused_for_documented_reason(seed: int) -> None:
    assert simulate(seed)["exact"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_finds_injected_bug(name: str) -> None:
    with BUGS[name].injection, pytest.raises(Failure, match=f"^{BUGS[name].failure}"):
        list(map(simulate, range(100)))
