"""Limits the size of the multi-row INSERT statements that SQLAlchemy and Django generate."""

from collections.abc import Iterable
from itertools import accumulate
from typing import Any, Final

MAX_INSERT_PARAMETERS: Final = 10_000
"""Maximum number of parameters in an INSERT. The statement then stays short enough to get reserved
rowids in a concurrent transaction."""

MAX_INSERT_CALLS: Final = 10_000
"""Approximate maximum number of function calls in an INSERT. This is half of the nodes' limit,
which also counts triggers, and functions without parentheses such as CURRENT_TIMESTAMP."""

MAX_INSERT_BYTES: Final = 1 << 20
"""Approximate maximum size of an INSERT's values, without its largest row. A round trip is
negligible at this size, and the limits on a request and on a RETURNING result are far away."""


def rows_per_insert(rows: Iterable[Iterable[Any]]) -> int:
    """Return how many of these rows fit in one statement, even if the largest ones are together."""
    sizes = sorted(map(_size, rows), reverse=True)
    return 1 + sum(total <= MAX_INSERT_BYTES for total in accumulate(sizes[1:]))


def _size(row: Iterable[Any]) -> int:
    size = 0
    for value in row:
        if isinstance(value, (str, bytes, bytearray, memoryview)):
            size += len(value)
        elif isinstance(value, (dict, list)):  # A JSON field that is not serialized yet.
            size += len(repr(value))
    return size
