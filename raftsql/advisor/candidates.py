"""Names the changes that might help a statement. Only a trial shows which do."""

import re
from collections.abc import Callable, Container, Iterator
from functools import partial
from typing import Final, NamedTuple

import sqlglot
from sqlglot import exp
from sqlglot.dialects.sqlite import SQLite

from raftsql.sql.access import fold_name
from raftsql.sql.normalize import with_null_parameters
from raftsql_common.tokens import quoted

MAX_COLUMNS: Final = 4

_QUERIES: Final = exp.Select, exp.Update, exp.Delete
_EQUALITIES: Final = exp.EQ, exp.Is
_RANGES: Final = exp.GT, exp.GTE, exp.LT, exp.LTE, exp.Between
_FUNCTIONS: Final = exp.Lower, exp.Upper, exp.Trim, exp.Length
"""The functions that may be indexed. They can't make a write fail, or an index huge."""
_PATH: Final = re.compile(r"[\w$.\[\]]+")

type Key = tuple[tuple[str, bool], ...]
"""The quoted columns or the expressions of an index, each with whether it descends."""


class TableSchema(NamedTuple):
    name: str
    columns: dict[str, str]
    """The quoted columns, by their lowercase names."""
    rowid: str | None
    """The INTEGER PRIMARY KEY, with which every index ends implicitly."""
    key: list[str]
    """The columns that identify a row."""
    stored: list[str]
    """The columns that are not generated."""
    indexes: list[Key]
    """The keys of the indexes that have no condition, collation or expression."""
    taken_names: Container[str]
    """The lowercase names of all objects in the schema."""


class Candidate(NamedTuple):
    sql: str
    table: str
    index_name: str = ""
    """The name of the new index, or nothing for an ANALYZE."""


class _Conditions(NamedTuple):
    """A table's columns and expressions, by how a query's WHERE and ON clauses use them."""

    fixed: list[str]
    """Equal to a value, or NULL, in every row of the result."""
    optional: list[str]
    """In a join, an IN or an OR. An index may be better without them."""
    ranges: list[str]


class _VerbatimPaths(SQLite):
    """SQLite uses an index on an expression only if its JSON paths have the same spelling."""

    def to_json_path(self, path: exp.Expr | None) -> exp.Expr | None:
        return path


def column_indexes(table: TableSchema) -> Iterator[Candidate]:
    """Yield an index on each column, and the two kinds that ignore its case."""
    for column in set(table.columns.values()) - {table.rowid}:
        for form in "{}", "{} COLLATE NOCASE", "LOWER({})":
            yield from _index(table, ((form.format(column), False),))


def text_indexes(
    sql: str, tables: dict[str, TableSchema], is_common: Callable[[TableSchema, str], bool]
) -> Iterator[Candidate]:
    """Yield the indexes that a statement's text suggests, given the tables by lowercase name.

    `is_common` tells whether most rows of a table have a value for an expression.
    """
    try:
        tree = sqlglot.parse_one(with_null_parameters(sql), _VerbatimPaths, max_nodes=len(sql))
    except Exception:  # Besides ParseError, unusual input can cause almost any exception.
        return
    for source in tree.find_all(exp.Table):
        table, query = tables.get(fold_name(source.name)), source.find_ancestor(*_QUERIES)
        if table and query:
            columns = _own_columns(query, source, table)
            own = columns | dict(_own_expressions(query, columns, partial(is_common, table)))
            used = dict.fromkeys(each for each in columns.values() if each != table.rowid)
            for key in _keys(_conditions(query, own, table.rowid), _order(query, own, table.rowid)):
                yield from _index(table, key)
                covering = *key, *((each, False) for each in used if each not in dict(key))
                if len(covering) <= MAX_COLUMNS and not query.is_star:
                    yield from _index(table, covering)


def _own_columns(query: exp.Expr, source: exp.Table, table: TableSchema) -> dict[exp.Expr, str]:
    """Return the expressions in a query that name one of the table's columns."""
    return {
        column: name
        for column in query.find_all(exp.Column)
        if fold_name(column.table) in ("", fold_name(source.alias_or_name))
        and (name := table.columns.get(fold_name(column.name)))
    }


def _own_expressions(
    query: exp.Expr, columns: dict[exp.Expr, str], is_common: Callable[[str], bool]
) -> Iterator[tuple[exp.Expr, str]]:
    """Yield the expressions on those columns that may be indexed, each with a text of our own.

    An administrator will run that text, so only a checked JSON path comes from the statement.
    """
    for call in query.find_all(*_FUNCTIONS, exp.JSONExtractScalar):
        if not (column := columns.get(call.this)):
            continue
        if isinstance(call, _FUNCTIONS):
            yield call, f"{call.key.upper()}({column})"
        elif call.expression.is_string and _PATH.fullmatch(path := call.expression.name):
            is_function = call.sql("sqlite").startswith("JSON_EXTRACT(")
            term = f"JSON_EXTRACT({column}, '{path}')" if is_function else f"{column} ->> '{path}'"
            if is_common(term):  # A rare key could be a value that a user searched for.
                yield call, term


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


def _index(table: TableSchema, key: Key) -> Iterator[Candidate]:
    """Yield an index, unless it repeats an existing one, to which the planner might prefer it."""
    if any(key == each[: len(key)] for each in table.indexes):
        return
    terms = ", ".join(f"{term} DESC" if descends else term for term, descends in key)
    words = re.findall(r"\w+", terms.replace(" COLLATE", "").lower())
    name = "_".join([table.name, *words, "idx"])
    while fold_name(name) in table.taken_names:
        name += "2"
    sql = f"CREATE INDEX {quoted(name)} ON {quoted(table.name)} ({terms})"
    yield Candidate(sql, table.name, name)
