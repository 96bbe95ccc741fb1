"""Tests for the REGEXP operator."""

import re

import pytest

from raftsql.engine.functions.regexp import (
    MAX_PATTERN_LENGTH,
    MAX_SEARCH_COST,
    PatternError,
    search,
)

DJANGO_FLUSH = r"(?i)\s+references\s+(\"|')?book(\"|')?\s*\("


@pytest.mark.parametrize(
    ("pattern", "text", "expected"),
    [
        (DJANGO_FLUSH, 'a int REFERENCES "Book" ("id")', True),
        (DJANGO_FLUSH, 'a int REFERENCES "books" ("id")', False),
        (r"^[\w.+-]{1,64}@[\w-]+(\.[\w-]+)+$", "ada.l@example.co.uk", True),
        (r"(?P<year>\d{4})-(?:0[1-9])", "2024-07", True),
        (r"[[:alpha:]]+[[:digit:]]", "ab1", True),
        ("(?i)ÉCOLE", "une école", True),
        ("^.$", "😀", True),
        ("b$", "a\0b", True),
        ("", "", True),
        (r"^\w{1,500}$", "ascii", True),
        (r"^\w{1,30} [^\W\d_]+ \d{4}\x{2014}.{0,1000}$", "Zoë Ünal 2024—", True),
        (r"^(?:[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?\.){1,10}[a-z]{2,63}$", "a.example", True),
        (r"^\Q\w\E[[:digit:]\w]$", r"\wé", True),
        # The documented differences from Python's re.
        (r"\bé", "é", False),
        ("a$", "a\n", False),
    ],
)
def test_search(pattern: str, text: str, expected: bool) -> None:
    assert search(pattern, text) is expected


@pytest.mark.parametrize(
    "pattern",
    [r"\w", r"\W", r"\d", r"\D", r"[\w.+-]", r"[^\W\d_]", r"[\W]", r"[]\D]", r"\\w", r"\[\w\]"],
)
def test_classes_match_same_text_as_in_python(pattern: str) -> None:
    for text in [*"aZ_7 -]ëЖ字٣²½€—‿😀\u0301\u00a0", r"\w", "[é]"]:
        whole = f"^é{pattern}$"
        assert search(whole, f"é{text}") == bool(re.search(whole, f"é{text}")), text


@pytest.mark.parametrize("pattern", [r"\w{1000}", r"[\W]" * 2000], ids=["compiled", "text"])
def test_limits_apply_to_unicode_classes(pattern: str) -> None:
    with pytest.raises(PatternError):
        search(pattern, "é")


@pytest.mark.parametrize(
    "pattern",
    [
        r"(a)\1",
        "(?=a)",
        "(a",
        "((a{999}){999}){999}",
        r"\pL{1000}",
        pytest.param("a" * (MAX_PATTERN_LENGTH + 1), id="too long"),
    ],
)
def test_rejects_pattern(pattern: str) -> None:
    with pytest.raises(PatternError):
        search(pattern, "a")


@pytest.mark.parametrize(
    ("start", "item", "count", "end"),
    [
        ("(?i)[", r"\PL", 100, "]"),
        ("", "a?", 3_000, ""),
        ("", "a{0,1000}", 3, ""),
        ("(", "a?", 10, "){1000}"),
        ("(", "a?", 10, r"[)]\)){1000,}"),
        ("(", "a?", 10, r")(?i)\Q\E{1000}"),
        ("(", "a?", 10, ")?(?i){1000}"),
    ],
)
def test_rejects_pattern_that_is_slow_to_compile(
    start: str, item: str, count: int, end: str
) -> None:
    with pytest.raises(PatternError, match="pattern is too long"):
        search(start + item * count + end, "a")


@pytest.mark.parametrize("pattern", ["(a+)+$", "(a|aa)+$", "(.*)*x"])
def test_pattern_that_would_backtrack_finishes(pattern: str) -> None:
    assert not search(pattern, "a" * 100_000 + "!")


def test_rejects_text_that_is_too_long_for_pattern() -> None:
    text = "c" * (MAX_SEARCH_COST // 1_000)
    assert not search("[ab]{900}", text)
    with pytest.raises(PatternError):
        search("[ab]{1000}", text)
