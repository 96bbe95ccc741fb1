"""Detects growth in a series of measurements by fitting a line to the samples after warm-up.

Compaction causes a sawtooth pattern, and other processes cause outliers. To reduce both effects,
the samples are averaged in blocks. The slope of the line is the median of the slopes between all
pairs of blocks (the Theil-Sen estimator). A series is flat if the line rises by no more than a
limit.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import combinations, pairwise
from statistics import fmean, median
from typing import Final

WARM_UP: Final = 0.25
"""Fraction of the run that is ignored at the start, while caches fill and compaction begins."""
BLOCKS: Final = 12
SECONDS_PER_HOUR: Final = 3600.0

Points = Sequence[tuple[float, float]]


@dataclass(frozen=True, slots=True)
class Limit:
    """The allowed growth of a series.

    The limit is a fraction of the series' median or an absolute amount, whichever is larger.
    """

    fraction: float
    amount: float
    level: Callable[[Iterable[float]], float] = fmean
    """Reduces a block of samples to one value. `min` ignores what is held only temporarily."""

    def for_level(self, median_value: float) -> float:
        return max(self.fraction * median_value, self.amount)


@dataclass(frozen=True, slots=True)
class Trend:
    """The trend of a series after warm-up."""

    median_value: float
    """The median of the samples."""
    growth: float
    """The rise of the fitted line, but at most that from the lowest sample to the highest block.

    A line through a single step, such as a thread that starts on first use, overshoots the step.
    """
    limit: float
    hourly: float
    """The rise of the fitted line per hour."""

    @property
    def is_flat(self) -> bool:
        """Whether the growth is within the limit. A falling series counts as flat."""
        return self.growth <= self.limit


def fit_trend(points: Points, limit: Limit) -> Trend:
    """Fit a line to the (time, value) points after warm-up."""
    first, last = points[0][0], points[-1][0]
    warm = [point for point in points if point[0] >= first + (last - first) * WARM_UP]
    values = [value for _, value in warm]
    median_value = median(values)
    seconds = warm[-1][0] - warm[0][0]
    blocks = _blocks(warm, limit)
    slope = _slope(blocks)
    growth = min(slope * seconds, max(level for _, level in blocks) - min(values))
    return Trend(median_value, growth, limit.for_level(median_value), slope * SECONDS_PER_HOUR)


def _blocks(points: Points, limit: Limit) -> list[tuple[float, float]]:
    """Split the points into equal blocks, and return the mean time and level of each."""
    count = min(BLOCKS, len(points))
    cuts = [len(points) * at // count for at in range(count + 1)]
    parts = [points[begin:end] for begin, end in pairwise(cuts)]
    return [
        (fmean(at for at, _ in part), limit.level(value for _, value in part)) for part in parts
    ]


def _slope(points: Points) -> float:
    slopes = [(b[1] - a[1]) / (b[0] - a[0]) for a, b in combinations(points, 2) if b[0] > a[0]]
    return median(slopes) if slopes else 0.0
