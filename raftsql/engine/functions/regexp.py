"""The REGEXP operator, implemented with RE2.

RE2 never backtracks, so the cost of a search is at most the length of the text times the size of
the compiled pattern. A search cannot be interrupted, so searches whose cost could exceed a limit
are rejected. Unlike a timeout, this limit has the same outcome on every replica. RE2 releases the
GIL while it searches.

Python's `re` is unsuitable because it can backtrack for exponential time. The `regex` package has a
timeout, but that timeout doesn't cover compiling the pattern.
"""

import re
from functools import lru_cache
from typing import Any, Final

import re2

MAX_PATTERN_LENGTH: Final = 5_000
"""Maximum `_expanded_length` of a pattern. Compiling holds the GIL, and so delays heartbeats. Its
time is quadratic in the number of optional items, and linear in the number of Unicode classes.
Within this limit and `MAX_PATTERN_MEMORY`, the slowest known pattern takes 50 to 70 ms."""

UNICODE_CLASS_LENGTH: Final = 50
"""Number of characters that a Unicode class adds to the expanded length."""

MAX_PATTERN_MEMORY: Final = 1 << 20
"""Maximum size of a compiled pattern in bytes."""

MAX_SEARCH_COST: Final = 200_000_000
"""Maximum cost of a search: the size of the text in bytes times the number of instructions in the
compiled pattern. A search at this limit takes up to about 2 s."""

MAX_CACHED_PATTERNS: Final = 16

_UNICODE_CLASSES: Final = {
    r"\d": r"\p{Nd}",
    r"\D": r"\P{Nd}",
    r"\w": r"\pL_\pN",
    # Brackets can't contain a negated union, so this lists the other categories. The code points
    # are the category Pc without the underscore.
    r"\W": r"\pC\pM\pS\pZ\p{Pd}\p{Pe}\p{Pf}\p{Pi}\p{Po}"
    r"\x{203F}\x{2040}\x{2054}\x{FE33}\x{FE34}\x{FE4D}-\x{FE4F}\x{FF3F}\p{Ps}",
}
"""Python's meaning of the classes that RE2 limits to ASCII, for use inside brackets. RE2's own
Unicode tables define the categories, so the result doesn't depend on the version of Python."""

_ESCAPE: Final = re.compile(r"\\.", re.DOTALL)

_QUOTE_ESCAPE_OR_BRACKETS: Final = re.compile(
    r"\\Q.*?(?:\\E|\Z)|\\.|\[\^?\]?(?:\[:\^?[a-z]+:\]|\\.|[^\]])*+", re.DOTALL
)

_TOKEN: Final = re.compile(
    r"(?P<empty>\(\?[-imsU]*\)|\\Q\\E)|"  # A count after these repeats the item before them.
    rf"\\[pPx]\{{\^?\w*\}}|(?:{_QUOTE_ESCAPE_OR_BRACKETS.pattern})\]?"
    r"|\{(?P<least>[0-9]{1,9})(?:,(?P<most>[0-9]{0,9}))?\}|.",
    re.DOTALL,
)


class PatternError(ValueError):
    """The pattern is invalid, or it exceeds a limit."""


def search(pattern: str, text: str) -> bool:
    """Return whether the pattern matches anywhere in the text.

    Raises:
        PatternError: The pattern is invalid, or the search could take too long.
    """
    # Unicode classes compile to far more instructions, and make no difference for ASCII text.
    compiled, encoded = _compile(pattern, is_unicode=not text.isascii()), text.encode()
    max_bytes = MAX_SEARCH_COST // compiled.programsize
    if len(encoded) > max_bytes:
        raise PatternError(
            f"text is too long for this pattern: {len(encoded)} bytes (maximum {max_bytes});"
            " simplify the pattern, or search a substring"
        )
    return compiled.search(encoded) is not None


def _with_unicode_classes(match: re.Match[str]) -> str:
    """Translate one match of `_QUOTE_ESCAPE_OR_BRACKETS`."""
    part = match[0]
    if part.startswith("["):
        return _ESCAPE.sub(lambda escape: _UNICODE_CLASSES.get(escape[0], escape[0]), part)
    if part in _UNICODE_CLASSES:
        return f"[{'^' if part.isupper() else ''}{_UNICODE_CLASSES[part.lower()]}]"
    return part


def _expanded_length(pattern: str) -> int:
    """Return about how long a pattern is with its counted repetitions written out.

    For example, `a{0,3}` counts like `a?a?a?`. The result may stop short once it exceeds the limit.
    """
    classes = sum(escape in (r"\p", r"\P") for escape in _ESCAPE.findall(pattern))
    length = len(pattern) + classes * UNICODE_CLASS_LENGTH
    position = item_start = 0  # These count each escape and each pair of brackets as one.
    group_starts: list[int] = []
    for token in _TOKEN.finditer(pattern):
        if length > MAX_PATTERN_LENGTH:
            break
        if token["least"]:
            copies = max(1, int(token["most"] or token["least"])) - 1
            added = copies * (position - item_start + 1)
            position, length = position + added, length + added
        elif not token["empty"]:
            if token[0] == "(":
                group_starts.append(position)
            if token[0] not in "*+?":
                item_start = group_starts.pop() if token[0] == ")" and group_starts else position
            position += len(token[0]) if token[0].startswith(r"\Q") else 1
    return length


@lru_cache(MAX_CACHED_PATTERNS)
def _compile(pattern: str, *, is_unicode: bool) -> Any:
    if is_unicode and len(pattern) <= MAX_PATTERN_LENGTH:  # The limit also applies to the result.
        pattern = _QUOTE_ESCAPE_OR_BRACKETS.sub(_with_unicode_classes, pattern)
    if len(pattern) > MAX_PATTERN_LENGTH or _expanded_length(pattern) > MAX_PATTERN_LENGTH:
        raise PatternError(
            f"pattern is too long (maximum {MAX_PATTERN_LENGTH} characters, with repetitions and"
            " Unicode classes expanded); shorten it, or use + or * instead of a count"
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
