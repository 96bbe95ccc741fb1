"""Finds the repeated items in the lists that ORMs generate, so that a list's length doesn't matter.

    a IN (?, ?, ?)                               ->  a IN (?)
    VALUES (?, lower(?)), (?, lower(?))          ->  VALUES (?, lower(?))
    WHEN (id = ?) THEN ? WHEN (id = ?) THEN ?    ->  WHEN (id = ?) THEN ?

The short text is validated and counted in the statistics. It is never executed, and SQLite's
authorizer checks the whole statement.

Removing a repeat hides nothing from the validator, because the item that remains has the same
names. The search needs no tokens: a repeat has no comment markers or line breaks, and its quotes
and parentheses are paired. If it starts inside a string or a comment, it therefore ends in one.
"""

import re
from typing import Final

from raftsql_common.tokens import MAX_TOKENS

_TERM: Final = r"""(?: [\w?,.=\ ]++ | "\w++" | '\w*+' )"""

_GROUP: Final = rf"\( (?: {_TERM} | \( {_TERM}*+ \) )++ \)"

_LIST: Final = re.compile(
    rf"""
    [\ (] (?:
        IN \ ? \( \? ( (?: , \ ? \? (?= [,)] ) )++ )
      | VALUES \ ? (?P<row> {_GROUP} ) ( (?: , \ ? (?P=row) )++ )
      | (?P<when> WHEN \  (?: \? | {_GROUP} ) \ THEN \  ) ( (?: (?: \? | NULL ) \  (?P=when) )++ )
    )
    """,
    re.VERBOSE | re.IGNORECASE | re.ASCII,
)
"""Matches a list. The last group of each alternative has the repeats."""


class Shortened:
    """A statement without the repeats in its lists."""

    def __init__(self, sql: str) -> None:
        # A longer statement may have too many tokens, which the validator must notice.
        lists = _LIST.finditer(sql) if len(sql) <= MAX_TOKENS else ()
        self._removed = [match.span(match.lastindex or 0) for match in lists]
        parts = []
        position = 0
        for start, end in self._removed:
            parts.append(sql[position:start])
            position = end
        self.text = "".join(parts) + sql[position:]

    def original_positions(self, positions: list[int]) -> list[int]:
        """Convert ascending offsets in `text` to offsets in the original statement."""
        originals = []
        shift = 0
        remaining = self._removed[::-1]
        for position in positions:
            while remaining and remaining[-1][0] <= position + shift:
                start, end = remaining.pop()
                shift += end - start
            originals.append(position + shift)
        return originals
