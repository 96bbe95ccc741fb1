"""Sends a long IN list as one JSON parameter.

The list is then exempt from SQLite's limit on parameters, and lists of all lengths share one
prepared statement. The cursor does this instead of the `in` lookup, because Django also compiles
lookups for constraints and indexes, which can't contain a subquery.
"""

import json
import re
from collections.abc import Sequence
from typing import Any, Final

from raftsql_driver.sql import conversion

MAX_SHORT_LIST: Final = 100
"""Maximum length of a list that is sent as it is. Without a subquery, a statement can run on a
node's event loop."""

_LONG_LIST: Final = re.compile(rf" IN \(%s(?:, %s){{{MAX_SHORT_LIST},}}+\)")

_JSON_LIST: Final = " IN (SELECT +value FROM json_each(%s))"
"""The plus sign removes the affinity of `value`, because the items of a list have none."""

_JSON_TYPES: Final = frozenset({int, bool, str, type(None)})
"""The types that SQLite reads back exactly. JSON has no blobs, and parsing may round a float."""


def pack_long_lists(query: str, params: Sequence[Any]) -> tuple[str, Sequence[Any]]:
    """Return a query with `%s` placeholders and its parameters, with each long list as JSON."""
    if len(params) <= MAX_SHORT_LIST or len(params) != _count_placeholders(query):
        return query, params
    parts: list[str] = []
    packed: list[Any] = []
    position = used = 0
    for match in _LONG_LIST.finditer(query):
        before = query[position : match.start()]
        first = used + _count_placeholders(before)
        end = first + _count_placeholders(match[0])
        if (array := _as_json(params[first:end])) is not None:
            parts += before, _JSON_LIST
            packed += *params[used:first], array
            position = match.end()
            used = end
    return "".join(parts) + query[position:], [*packed, *params[used:]]


def _count_placeholders(query: str) -> int:
    return query.count("%s") - query.count("%%s")


def _as_json(items: Sequence[Any]) -> str | None:
    """Return the items as a JSON array, or None if that could change one of them."""
    values = conversion.parameters("", items) or ()
    if not _JSON_TYPES.issuperset(map(type, values)):
        return None
    return json.dumps(values, ensure_ascii=False, separators=(",", ":"))
