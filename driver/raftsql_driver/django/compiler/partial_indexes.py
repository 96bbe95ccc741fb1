"""Writes the strings and integers of a partial index's condition as literals.

Under the write lock, the nodes plan a statement without the values of its parameters. A queue's
`status = %s` would then miss the index on the waiting jobs, and read all finished ones.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final
from weakref import WeakKeyDictionary

from django.db.models import Q, UniqueConstraint
from django.db.models.expressions import Col

from raftsql_common.tokens import literal

_Term = tuple[str, tuple[str, ...]]
"""The name of a field, and the literals with which a condition compares that field."""

_TERMS_BY_MODEL: Final[WeakKeyDictionary[Any, frozenset[_Term]]] = WeakKeyDictionary()
"""The keys are weak, because migrations create many temporary models."""


def with_index_literals(lookup: Any, sql: str, params: Sequence[Any]) -> tuple[str, Sequence[Any]]:
    """Inline a lookup's parameters if an index's condition has the same values for its column."""
    if not (isinstance(lookup.lhs, Col) and lookup.rhs_is_direct_value()):
        return sql, params
    field = lookup.lhs.target
    if hasattr(field, "model") and (terms := _index_terms(field.model)):
        literals = _literals(params)
        if (field.name, literals) in terms or (field.attname, literals) in terms:
            # Django's callers rely on the type of the parameters, which varies by version.
            return (sql % literals).replace("%", "%%"), params[:0]
    return sql, params


def _index_terms(model: Any) -> frozenset[_Term]:
    if model not in _TERMS_BY_MODEL:
        unique = [each for each in model._meta.constraints if isinstance(each, UniqueConstraint)]
        # The index of django-tasks-db reveals its condition only through `deconstruct`.
        options = [index.deconstruct()[2] for index in (*model._meta.indexes, *unique)]
        _TERMS_BY_MODEL[model] = frozenset(
            term for each in options for term in _terms(each.get("condition"))
        )
    return _TERMS_BY_MODEL[model]


def _terms(condition: Any) -> Iterator[_Term]:
    if isinstance(condition, Q):
        for child in condition.children:
            yield from _terms(child)
    elif isinstance(condition, tuple):
        path, value = condition
        if literals := _literals(value if isinstance(value, (list, tuple)) else [value]):
            yield path.partition("__")[0], literals


def _literals(values: Collection[Any]) -> tuple[str, ...]:
    """Return the values as SQL, or nothing unless all are strings or integers."""
    if not all(isinstance(value, (int, str)) for value in values):
        return ()
    # Convert to the plain types, because subclasses such as enums format themselves differently.
    return tuple(literal(int(v) if isinstance(v, int) else str.__str__(v)) for v in values)
