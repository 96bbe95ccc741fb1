"""A latency histogram with logarithmic buckets, like HdrHistogram.

A list of all latencies would be too large to send between processes or to store for a long run. The
histogram's relative error is below 1/128 for any latency from nanoseconds to hours. Histograms can
be merged.
"""

from __future__ import annotations

from collections.abc import Iterable

SUB_BITS = 7
"""The precision of the histogram.

Each range between two consecutive powers of two is divided into 2 ** SUB_BITS buckets.
"""
NANOSECONDS = 1_000_000_000


def bucket(value: int) -> int:
    """Return the bucket index for a value in nanoseconds."""
    shift = max(0, value.bit_length() - SUB_BITS - 1)
    return (shift << SUB_BITS) + (value >> shift)


def highest(number: int) -> int:
    """Return the largest value in a bucket."""
    shift = max(0, (number >> SUB_BITS) - 1)
    return ((number - (shift << SUB_BITS) + 1) << shift) - 1


class Histogram:
    """Counts of latencies by bucket."""

    __slots__ = ("_counts", "count", "worst")

    def __init__(self, seconds: Iterable[float] = ()) -> None:
        self._counts: dict[int, int] = {}
        self.count = 0
        self.worst = 0.0
        for one in seconds:
            self.record(one)

    def record(self, seconds: float) -> None:
        """Record a latency."""
        number = bucket(max(0, int(seconds * NANOSECONDS)))
        self._counts[number] = self._counts.get(number, 0) + 1
        self.count += 1
        self.worst = max(self.worst, seconds)

    def add(self, other: Histogram) -> None:
        """Merge another histogram into this one."""
        for number, count in other._counts.items():
            self._counts[number] = self._counts.get(number, 0) + count
        self.count += other.count
        self.worst = max(self.worst, other.worst)

    def quantile(self, share: float) -> float:
        """Return the latency in seconds at the quantile `share`, which is between 0 and 1.

        Return 0 if the histogram is empty.
        """
        if not 0.0 <= share <= 1.0:
            raise ValueError(f"quantile must be between 0 and 1, got {share}")
        wanted = share * self.count
        seen = 0
        for number, count in sorted(self._counts.items()):
            seen += count
            if seen >= wanted:
                return min(self.worst, highest(number) / NANOSECONDS)
        return self.worst

    def packed(self) -> dict[str, object]:
        """Return a JSON-serializable representation."""
        return {"worst": self.worst, "counts": sorted(self._counts.items())}

    @classmethod
    def unpacked(cls, packed: dict[str, object]) -> Histogram:
        """Create a histogram from its JSON representation."""
        found = cls()
        found._counts = dict(packed["counts"])  # type: ignore[call-overload]
        found.count = sum(found._counts.values())
        found.worst = float(packed["worst"])  # type: ignore[arg-type]
        return found
