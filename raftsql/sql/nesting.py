"""Estimates how deeply SQLite recurses when it compiles a statement.

SQLite's parser limits the depth of each definition. But views, common table expressions and
generated columns can refer to each other, and SQLite expands such a chain recursively without a
limit. A long chain overflows the stack, which crashes the process.

Depth is measured in tokens, because each level of a syntax tree needs at least one token. The
estimate doesn't cover lists of rows, or the expressions that SQLite's planner builds. Writes run on
a large stack for those (`replica/write_queue/writer_executor.py`), and a query can crash only its
worker process.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter
from typing import Final

from raftsql.sql.allowlist import Explanation
from raftsql_common.tokens import OPERATOR, WORD, Token

MAX_DEPTH: Final = 10_000
"""Maximum depth of a statement, a table definition or a chain of views. One statement can combine
all three, and still needs less than half of an 8 MiB stack."""

MIN_QUERY_DEPTH: Final = 21
"""The depth that a view or a common table expression counts for at least. This keeps a statement
and its views below SQLite's limit of 1,000 levels."""

_MAX_ITEM_DEPTH: Final = 2_000
"""The depth at which SQLite's limit for an expression applies. A longer item, such as a CASE with
many branches, is wide instead of deep."""

_TERM_DEPTH: Final = 4
"""The depth of each term of a compound SELECT, which takes about 600 bytes of stack."""

_COMPOUND_OPERATORS: Final = ("UNION", "INTERSECT", "EXCEPT")

TOO_DEEP: Final = Explanation(
    "its subqueries, compound SELECTs, views or generated columns are nested too deeply",
    "store intermediate results in a table",
)


@dataclass(slots=True)
class _Group:
    """The comma-separated items between two parentheses."""

    is_named: bool = False
    """Whether the group defines a common table expression or a generated column."""
    is_query: bool = False
    tokens: int = 0
    inner: int = 0
    """The depth of the deepest unnamed group in the current item."""
    deepest_item: int = 0
    named: int = 0
    """The total depth of the named groups inside this one, which may all form one chain."""
    compound_operators: int = 0

    def add(self, inner: _Group) -> None:
        if inner.is_named:
            self.named += inner.depth()
        else:
            self.inner = max(self.inner, inner.depth())

    def end_item(self) -> None:
        self.deepest_item = max(self.deepest_item, min(self.tokens, _MAX_ITEM_DEPTH) + self.inner)
        self.tokens = self.inner = 0

    def depth(self) -> int:
        self.end_item()
        own = self.deepest_item + _TERM_DEPTH * self.compound_operators
        return max(own, MIN_QUERY_DEPTH if self.is_query else 0) + self.named


def depth_of(tokens: list[Token]) -> int:
    """Return the depth of one statement, without the views and tables that it uses."""
    groups, previous = [_Group()], ""
    for kind, key, _, _ in tokens:
        group = groups[-1]
        group.tokens += 1
        group.is_query |= key in ("SELECT", "VALUES") and (group.is_named or len(groups) == 1)
        if kind is OPERATOR and key == "(":
            groups.append(_Group(is_named=previous in ("AS", "MATERIALIZED")))
        elif kind is OPERATOR and key == ",":
            group.end_item()
        elif kind is OPERATOR and key == ")" and len(groups) > 1:
            groups.pop()
            groups[-1].add(group)
        elif kind is WORD:
            group.compound_operators += key in _COMPOUND_OPERATORS
        previous = key
    return groups[0].depth()


def find_deep_view(own: Mapping[str, int], tables: Mapping[str, set[str]]) -> str | None:
    """Return a view that is too deep together with the views that it reads, or None.

    `own` maps each view to its own depth, and `tables` maps it to the names that it reads.
    """
    reads = {
        name: {read for read in names if read in own and read != name}
        for name, names in tables.items()
    }
    sorter = TopologicalSorter(reads)
    with suppress(CycleError):
        sorter.prepare()
    depths: dict[str, int] = {}
    while ready := sorter.get_ready():
        for name in ready:
            depths[name] = own[name] + max((depths[read] for read in reads[name]), default=0)
        sorter.done(*ready)
    # The other views lead to a cycle. SQLite may expand all of them before it notices the cycle.
    cyclic = own.keys() - depths.keys()
    worst = max(depths.values(), default=0) + sum(own[name] for name in cyclic)
    depths.update(dict.fromkeys(cyclic, worst))
    return min((name for name, depth in depths.items() if depth > MAX_DEPTH), default=None)
