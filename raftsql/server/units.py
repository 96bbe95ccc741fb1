"""Sizes and durations with units, such as `512MB` and `2s`, as the settings accept them."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Final

_QUANTITY: Final = re.compile(r"\s*(-?\d{1,30}(?:\.\d{1,30})?) ?([a-z]+)\s*", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Unit:
    """The unit of a setting. A number without a suffix is in this unit."""

    name: str
    factor: int
    """The size of this unit, in terms of the smallest suffix."""
    suffixes: Mapping[str, int]
    """The accepted suffixes and their sizes. `format` prefers later suffixes."""
    examples: str

    def parse(self, text: str) -> int:
        """Convert text to a whole number of this unit. Raises ValueError."""
        try:
            return int(text)
        except ValueError:
            match = _QUANTITY.fullmatch(text)
        factors = {suffix.lower(): factor for suffix, factor in self.suffixes.items()}
        if match is None or match[2].lower() not in factors:
            raise ValueError(
                f"invalid value: {text!r}; expected a number of {self.name}, or a number with a"
                f" unit, such as {self.examples}"
            )
        # Less than a byte or a millisecond doesn't matter, so 0.1GB is valid.
        number, rest = divmod(round(Decimal(match[1]) * factors[match[2].lower()]), self.factor)
        if rest:
            raise ValueError(f"invalid value: {text!r}; expected a whole number of {self.name}")
        return number

    def format(self, number: int) -> str:
        """Format a number of this unit with the largest suffix that represents it exactly."""
        total = number * self.factor
        suffix = [suffix for suffix, factor in self.suffixes.items() if total % factor == 0][-1]
        return f"{total // self.suffixes[suffix]}{suffix}" if total else "0"


_SIZES: Final = {"B": 1} | {
    f"{prefix}{ending}": 1024**power  # As in PostgreSQL, MB means MiB.
    for power, prefix in enumerate("KMGT", 1)
    for ending in ("B", "iB")
}
_DURATIONS: Final = {
    "ms": 1,
    "s": 1_000,
    "m": 60_000,
    "min": 60_000,
    "h": 3_600_000,
    "d": 86_400_000,
}

BYTES: Final = Unit("bytes", 1, _SIZES, "512MB or 2GB")
MILLISECONDS: Final = Unit("milliseconds", 1, _DURATIONS, "500ms or 2s")
SECONDS: Final = Unit("seconds", _DURATIONS["s"], _DURATIONS, "30s or 5min")
DAYS: Final = Unit("days", _DURATIONS["d"], _DURATIONS, "7d")
