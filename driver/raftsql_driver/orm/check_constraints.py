"""Finds the check constraints that a migration must not add with ALTER TABLE."""

import re
from typing import Final

_VOLATILE: Final = re.compile(
    r"""
    '(now|localtime|utc)'
    | \brand(om|omblob)? \s* \(
    | \bcurrent_(date|time|timestamp)\b
    # Without a time value, these functions use the current time.
    | \b(date|time|datetime|julianday|unixepoch) \s* \( \s* (\) | 'subsec)
    | \bstrftime \s* \( \s* '[^']*' \s* (\) | , \s* 'subsec)
    """,
    re.IGNORECASE | re.VERBOSE,
)


def is_volatile(check: str) -> bool:
    """Return whether the SQL of a check may depend on more than the row.

    ALTER TABLE doesn't evaluate such a check as an INSERT does, and could accept one that makes
    every later write fail.
    """
    return _VOLATILE.search(check) is not None
