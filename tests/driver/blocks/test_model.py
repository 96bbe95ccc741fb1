"""Random programs of blocks and generators. See `model` for longer runs."""

import pytest

from tests.driver.blocks.model import DRIVERS, failures


@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(150), id="few"),
        pytest.param(range(150, 2_000), id="more", marks=pytest.mark.slow),
        pytest.param(range(2_000, 20_000), id="many", marks=pytest.mark.nightly),
    ],
)
def test_blocks_store_what_returned_and_nothing_that_failed(driver: str, seeds: range) -> None:
    if failure := next(failures(DRIVERS[driver], seeds), None):
        pytest.fail(failure)
