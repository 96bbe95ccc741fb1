"""Derives the changes that might help a statement from its text. Only a trial shows which do."""

import logging
from collections.abc import Iterator
from typing import Final, NamedTuple

import sqlglot
from sqlglot import exp

from raftsql.sql.access import fold_name
from raftsql.sql.normalize import with_null_parameters
from raftsql_common.tokens import quoted

logging.getLogger("sqlglot").disabled = True  # Its messages quote the SQL, with the literals.

MAX_COLUMNS: Final = 4

_QUERIES: Final = exp.Select, exp.Update, exp.Delete
_EQUALITIES: Final = exp.EQ, exp.Is
_RANGES: Final = exp.GT, exp.GTE, exp.LT, exp.LTE, exp.Between

type Key = tuple[tuple[str, bool], ...]
"""The columns of an index, each with whether it descends."""


class Table(NamedTuple):
    name: str
    columns: dict[str, str]
    """The names of the columns, by their lowercase forms."""
    rowid: str | None
    """The INTEGER PRIMARY KEY, with which every index ends implicitly."""
    indexes: set[Key]


class Change(NamedTuple):
    """An index, or the ANALYZE of a table if `key` is empty."""

    table: str
    key: Key = ()

    @property
    def index_name(self) -> str:
        return "_".join([self.table, *(name + "_desc" * down for name, down in self.key), "idx"])

    @property
    def sql(self) -> str:
        if not self.key:
            return f"ANALYZE {quoted(self.table)}"
        columns = ", ".join(quoted(name) + " DESC" * down for name, down in self.key)
        return f"CREATE INDEX {quoted(self.index_name)} ON {quoted(self.table)} ({columns})"


def candidates(sql: str, tables: dict[str, Table]) -> list[Change] | None:
    """Return the changes to try, given the tables by lowercase name, or None for unknown syntax."""
    try:
        tree = sqlglot.parse_one(with_null_parameters(sql), "sqlite", max_nodes=len(sql))
    except Exception:  # Besides ParseError, unusual input can cause almost any exception.
        return None
    changes = []
    for source in tree.find_all(exp.Table):
        table, query = tables.get(fold_name(source.name)), source.find_ancestor(*_QUERIES)
        if table and query:
            keys = _keys(query, _own_columns(query, source, table), table)
            changes += [Change(table.name, key) for key in keys if key not in table.indexes]
            changes.append(Change(table.name))
    return list(dict.fromkeys(changes))


def _own_columns(query: exp.Expr, source: exp.Table, table: Table) -> dict[exp.Expr, str]:
    """Return the expressions in a query that name one of the table's columns."""
    return {
        column: name
        for column in query.find_all(exp.Column)
        if fold_name(column.table) in ("", fold_name(source.alias_or_name))
        and (name := table.columns.get(fold_name(column.name)))
    }


def _keys(query: exp.Expr, own: dict[exp.Expr, str], table: Table) -> Iterator[Key]:
    """Yield keys that start with the columns that are compared for equality, and end with the order
    or with one range. A column of a join, an IN or an OR may not help, so each gets its own key."""
    using = (
        each for join in query.args.get("joins") or () for each in join.args.get("using") or ()
    )
    optional = [name for each in using if (name := table.columns.get(fold_name(each.name)))]
    fixed, ranges = list[str](), list[str]()
    for condition in query.find_all(*_EQUALITIES, *_RANGES, exp.In, bfs=False):
        clause = condition.find_ancestor(exp.Where, exp.Join, *_QUERIES)
        if not isinstance(clause, exp.Where | exp.Join) or clause.parent is not query:
            continue
        sides = list(condition.iter_expressions())
        is_fixed = (
            isinstance(condition, _EQUALITIES)
            and not all(isinstance(side, exp.Column) for side in sides)
            and condition.find_ancestor(exp.Or, exp.Not, exp.Where, exp.Join) is clause
        )
        names = ranges if isinstance(condition, _RANGES) else fixed if is_fixed else optional
        names += [own[side] for side in sides if side in own and own[side] != table.rowid]
    tails = [_order(query, own, table.rowid), *(((name, False),) for name in ranges)]
    for equal in fixed, *([name, *fixed] for name in optional):
        for tail in tails:
            key = dict.fromkeys(equal[: MAX_COLUMNS - bool(tail)], False)
            key |= {name: down for name, down in tail if name not in key}
            if key:
                yield tuple(key.items())[:MAX_COLUMNS]


def _order(query: exp.Expr, own: dict[exp.Expr, str], rowid: str | None) -> Key:
    """Return the key that yields the table's rows in the order of the leading ORDER BY terms."""
    results = {str(number): each for number, each in enumerate(query.expressions, 1)}
    results |= {each.alias: each for each in query.expressions if each.alias}
    terms = []
    for term in (query.args.get("order") or exp.Order()).expressions:
        column = term.this if term.this.text("table") else results.get(term.this.name, term.this)
        if not (name := own.get(column.unalias())):
            break
        terms.append((name, bool(term.args.get("desc"))))
    # SQLite can read an index backward, so the last term, which may be the rowid, can ascend.
    return tuple((name, down != terms[-1][1]) for name, down in terms if name != rowid)
