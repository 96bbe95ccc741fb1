"""The regular expressions that read SQL match the same text on every supported Python."""

from __future__ import annotations

import re
from types import ModuleType

import pytest

from raftsql.engine.functions import regexp
from raftsql.sql import classify, normalize, repeats
from raftsql_common import tokens
from raftsql_driver.sql import statements

SYNTAX = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]])*\]|\((?:\?>)?|\)(?:(?:[*+?]|\{[\d,]+\})\+)?")
"""An escape, a character class, or a parenthesis. A closing one has its possessive quantifier."""


@pytest.mark.parametrize("module", [classify, normalize, regexp, repeats, statements, tokens])
def test_possessive_groups_are_atomic(module: ModuleType) -> None:
    """On Python 3.11.2, any other group can consume part of a repetition that has failed."""
    values = list(vars(module).values())
    values += [item for value in values if isinstance(value, dict) for item in value.values()]
    for pattern in (value.pattern for value in values if isinstance(value, re.Pattern)):
        groups = []
        for syntax in SYNTAX.findall(pattern):
            if syntax.startswith("("):
                groups.append(syntax)
            elif syntax.startswith(")"):
                assert groups.pop() == "(?>" or syntax == ")", pattern
