"""The REGEXP operator, implemented with RE2.

RE2 never backtracks, so the cost of a search is at most the length of the text times the size of
the compiled pattern. A search cannot be interrupted, so searches whose cost could exceed a limit
are rejected. Unlike a timeout, this limit has the same outcome on every replica. RE2 releases the
GIL while it searches.

Python's `re` is unsuitable because it can backtrack for exponential time. The `regex` package has a
timeout, but that timeout doesn't cover compiling the pattern.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

import re2

MAX_PATTERN_LENGTH: Final = 10_000
"""Maximum number of characters in a pattern."""

MAX_PATTERN_MEMORY: Final = 1 << 20
"""Maximum size of a compiled pattern in bytes. Compiling holds the GIL. Within this limit and
`MAX_PATTERN_LENGTH`, the slowest known pattern takes 0.25 s to compile."""

MAX_SEARCH_COST: Final = 200_000_000
"""Maximum cost of a search: the size of the text in bytes times the number of instructions in the
compiled pattern. A search at this limit takes up to about 2 s."""

MAX_CACHED_PATTERNS: Final = 16


class PatternError(ValueError):
    """The pattern is invalid, or it exceeds a limit."""


def search(pattern: str, text: str) -> bool:
    """Return whether the pattern matches anywhere in the text.

    Raises:
        PatternError: The pattern is invalid, or the search could take too long.
    """
    compiled, encoded = _compile(pattern), text.encode()
    max_bytes = MAX_SEARCH_COST // compiled.programsize
    if len(encoded) > max_bytes:
        raise PatternError(
            f"text is too long for this pattern: {len(encoded)} bytes (maximum {max_bytes});"
            " simplify the pattern, or search a substring"
        )
    return compiled.search(encoded) is not None


@lru_cache(MAX_CACHED_PATTERNS)
def _compile(pattern: str) -> Any:
    if len(pattern) > MAX_PATTERN_LENGTH:
        raise PatternError(
            f"pattern is too long: {len(pattern)} characters (maximum {MAX_PATTERN_LENGTH})"
        )
    options = re2.Options()
    options.max_mem = MAX_PATTERN_MEMORY
    options.never_capture = True
    options.log_errors = False
    try:
        return re2.compile(pattern.encode(), options)
    except re2.error as error:
        problem = error.args[0].decode(errors="replace")[:100]
        raise PatternError(
            f"invalid pattern: {problem}; use RE2 syntax, which has no backreferences or"
            f" lookaround, and compiles to at most {MAX_PATTERN_MEMORY >> 20} MiB"
        ) from None
    finally:
        re2.purge()  # Clear RE2's own cache, which could hold 128 patterns.
