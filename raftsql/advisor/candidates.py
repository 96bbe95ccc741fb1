"""Derives the changes that might help a statement from its text. Only a trial shows which do."""

from collections.abc import Iterator
from typing import Final, NamedTuple

import sqlglot
from sqlglot import exp

from raftsql.sql.access import fold_name
from raftsql.sql.normalize import with_null_parameters
from raftsql_common.tokens import quoted

MAX_COLUMNS: Final = 4

MAX_CANDIDATES: Final = 30
"""Maximum number of changes to try for one statement. Most of them build an index."""

_QUERIES: Final = exp.Select, exp.Update, exp.Delete
_EQUALITIES: Final = exp.EQ, exp.Is
_RANGES: Final = exp.GT, exp.GTE, exp.LT, exp.LTE, exp.Between

type Key = tuple[tuple[str, bool], ...]
"""The columns of an index, each with whether it descends."""


class TableSchema(NamedTuple):
    name: str
    columns: dict[str, str]
    """The names of the columns, by their lowercase forms."""
    rowid: str | None
    """The INTEGER PRIMARY KEY, with which every index ends implicitly."""
    indexes: dict[str, Key]
    """The keys by lowercase name. An index with a condition or a collation has an empty key."""


class Candidate(NamedTuple):
    sql: str
    table: str
    index_name: str = ""
    """The name of the new index, or nothing for an ANALYZE."""


class _Conditions(NamedTuple):
    """A table's columns, by how a query's WHERE and ON clauses use them."""

    fixed: list[str]
    """Equal to a value, or NULL, in every row of the result."""
    optional: list[str]
    """In a join, an IN or an OR. An index may be better without them."""
    ranges: list[str]


def candidates(sql: str, tables: dict[str, TableSchema]) -> list[Candidate] | None:
    """Return the changes to try, given the tables by lowercase name, or None for unknown syntax."""
    try:
        tree = sqlglot.parse_one(with_null_parameters(sql), "sqlite", max_nodes=len(sql))
    except Exception:  # Besides ParseError, unusual input can cause almost any exception.
        return None
    found = []
    for source in tree.find_all(exp.Table):
        table, query = tables.get(fold_name(source.name)), source.find_ancestor(*_QUERIES)
        if table and query:
            own = _own_columns(query, source, table)
            keys = _keys(_conditions(query, own, table.rowid), _order(query, own, table.rowid))
            found.append(Candidate(f"ANALYZE {quoted(table.name)}", table.name))
            found += [_index(table, key) for key in keys if key not in table.indexes.values()]
    return list(dict.fromkeys(found))[:MAX_CANDIDATES]


def _own_columns(query: exp.Expr, source: exp.Table, table: TableSchema) -> dict[exp.Expr, str]:
    """Return the expressions in a query that name one of the table's columns."""
    return {
        column: name
        for column in query.find_all(exp.Column)
        if fold_name(column.table) in ("", fold_name(source.alias_or_name))
        and (name := table.columns.get(fold_name(column.name)))
    }


def _conditions(query: exp.Expr, own: dict[exp.Expr, str], rowid: str | None) -> _Conditions:
    found = _Conditions([], [], [])
    for condition in query.find_all(*_EQUALITIES, *_RANGES, exp.In, bfs=False):
        clause = condition.find_ancestor(exp.Where, exp.Join, *_QUERIES)
        if not isinstance(clause, exp.Where | exp.Join) or clause.parent is not query:
            continue
        sides = list(condition.iter_expressions())
        names = [own[side] for side in sides if side in own and own[side] != rowid]
        is_join = all(isinstance(side, exp.Column) for side in sides)
        is_required = condition.find_ancestor(exp.Or, exp.Not, exp.Where, exp.Join) is clause
        if isinstance(condition, _RANGES):
            found.ranges.extend(names)
        elif isinstance(condition, _EQUALITIES) and is_required and not is_join:
            found.fixed.extend(names)
        else:
            found.optional.extend(names)
    return found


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
    return tuple((name, descends != terms[-1][1]) for name, descends in terms if name != rowid)


def _keys(conditions: _Conditions, order: Key) -> Iterator[Key]:
    """Yield keys with at most one optional column, the fixed ones, and the order or one range."""
    starts = [conditions.fixed, *([name, *conditions.fixed] for name in conditions.optional)]
    ends = [order, *(((name, False),) for name in conditions.ranges)]
    for start in starts:
        for end in ends:
            key = dict.fromkeys(start[: MAX_COLUMNS - 1 if end else MAX_COLUMNS], False)
            key |= {name: descends for name, descends in end if name not in key}
            if key:
                yield tuple(key.items())[:MAX_COLUMNS]


def _index(table: TableSchema, key: Key) -> Candidate:
    name = "_".join([table.name, *(column for column, _ in key), "idx"])
    while fold_name(name) in table.indexes:
        name += "2"
    terms = ", ".join(f"{quoted(each)} DESC" if down else quoted(each) for each, down in key)
    sql = f"CREATE INDEX {quoted(name)} ON {quoted(table.name)} ({terms})"
    return Candidate(sql, table.name, name)
