"""A histogram that is cheap enough to record every request.

The buckets are powers of two in microseconds, so the bucket for a duration is its bit length.
"""

from collections.abc import Iterator
from typing import Final

BUCKETS: Final = 28
"""Number of histogram buckets. The last bucket counts all durations above about a minute."""


class Histogram:
    """A histogram of durations. Bucket n counts the range [2**(n-1), 2**n) in microseconds."""

    __slots__ = ("counts", "total_us")

    def __init__(self) -> None:
        self.counts = [0] * BUCKETS
        self.total_us = 0

    def add(self, seconds: float, times: int = 1) -> None:
        microseconds = round(seconds * 1e6)
        self.counts[min(microseconds.bit_length(), BUCKETS - 1)] += times
        self.total_us += microseconds * times

    @property
    def count(self) -> int:
        return sum(self.counts)

    def cumulative(self) -> Iterator[tuple[float, int]]:
        """Yield (upper bound in seconds, cumulative count) for every bucket except the last."""
        total = 0
        for bits, count in enumerate(self.counts[:-1]):
            total += count
            yield (1 << bits) / 1e6, total
