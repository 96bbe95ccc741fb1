"""Defines which queries are provably cheap, so that they may run in the event loop.

The event loop sends Raft's heartbeats, and SQLite can be interrupted only between two steps of its
virtual machine. A step budget therefore isn't enough. Preparing the query, and every single step,
must be cheap too:

- Preparing is cheap if the text is short and nothing in it expands. Views, common table
  expressions, subqueries and generated columns are substituted into each other, so a few hundred
  characters can expand to billions of terms. A cheap query is one SELECT of ordinary tables. The
  query must not refer to its column aliases, because SQLite copies the expression for each
  reference.
- A step is cheap if values are small, every function takes linear time, and few pages are read. A
  cheap query uses no virtual table, and calls only `CHEAP_FUNCTIONS`.

This module checks the text. `raftsql.engine.queries.inline_reader` enforces the rest while the
query runs.
"""

from __future__ import annotations

from collections.abc import Set
from itertools import dropwhile, pairwise, takewhile
from typing import Final

from raftsql_common.tokens import OPERATOR, WORD, Token, ascii_upper, tokenize, words

MAX_CHEAP_CHARACTERS: Final = 8_192

MAX_CHEAP_TOKENS: Final = 1_000
"""Maximum number of tokens in a cheap query."""

MAX_CHEAP_COPIES: Final = 8
"""Maximum number of BETWEEN and CASE expressions in a cheap query. SQLite copies the operand of
each such expression. The same limit applies to GROUP BY and ORDER BY terms, because a term that
refers to a result column by number copies the column's expression."""

MAX_CHEAP_OR_TOKENS: Final = 200
"""Maximum number of tokens after the result columns in a cheap query that uses OR there. SQLite's
planner combines every term on the left of an OR with every term on the right, which takes quadratic
time."""

MAX_CHEAP_TABLES: Final = 8
"""Maximum number of joined tables in a cheap query. SQLite searches all joined tables for each
column name."""

MAX_CHEAP_STARS: Final = 4
"""Maximum number of `*` tokens in a cheap query. Each `*` may expand to all columns of all
tables."""

CHEAP_FUNCTIONS: Final = words(
    """
    -> ->> abs avg ceil ceiling changes char coalesce concat concat_ws count current_date
    current_time current_timestamp date datetime floor group_concat hex if ifnull iif julianday
    last_insert_rowid length likelihood likely lower max min mod nullif octet_length pow power quote
    random round sign sqlite_version sqrt strftime string_agg substr substring sum time total
    total_changes trunc typeof unicode unixepoch unlikely upper
    """
)
"""Functions whose running time is linear in the size of their arguments."""

_COMPLEX: Final = words("select values with window over filter using natural")
"""Keywords of subqueries, of window functions, and of joins whose tables SQLite doesn't report to
the authorizer."""

_CLAUSES: Final = words("from where group having order limit")


def has_cheap_text(sql: str, computed_tables: Set[str]) -> bool:
    """Return whether a query is provably cheap to prepare.

    `computed_tables` has the uppercase names of the views, virtual tables and tables with
    generated columns.
    """
    if len(sql) > MAX_CHEAP_CHARACTERS:
        return False
    tokens = tokenize(sql)
    if not 0 < len(tokens) <= MAX_CHEAP_TOKENS or tokens[0][:2] != (WORD, "SELECT"):
        return False
    columns, clauses = _split(tokens)
    syntax, clause_syntax = _syntax(tokens[1:]), _syntax(clauses)
    names = {ascii_upper(token.key) for token in tokens}  # Even a string can name a table.
    return (
        _COMPLEX.isdisjoint(syntax)
        and names.isdisjoint(computed_tables)
        and syntax.count("*") <= MAX_CHEAP_STARS
        and syntax.count("BETWEEN") + syntax.count("CASE") <= MAX_CHEAP_COPIES
        and _max_sort_terms(clause_syntax) <= MAX_CHEAP_COPIES
        and _max_tables(clause_syntax) <= MAX_CHEAP_TABLES
        and (len(clauses) <= MAX_CHEAP_OR_TOKENS or "OR" not in clause_syntax)
        and _possible_aliases(columns).isdisjoint(_unqualified_names(clauses))
    )


def _syntax(tokens: list[Token]) -> list[str]:
    return [token.key for token in tokens if token.kind in (WORD, OPERATOR)]


def _split(tokens: list[Token]) -> tuple[list[Token], list[Token]]:
    """Split a single SELECT after its result columns."""
    for index, (before, token) in enumerate(pairwise(tokens), 1):
        is_operator = before[:2] == (WORD, "DISTINCT")  # IS DISTINCT FROM
        if token.kind is WORD and token.key in _CLAUSES and not is_operator:
            return tokens[:index], tokens[index:]
    return tokens, []


def _possible_aliases(columns: list[Token]) -> set[str]:
    """Return the names that could be aliases of result columns.

    AS is optional, so the last token of a result column may be an alias unless it is an operand.
    """
    ends = [index for index, token in enumerate(columns) if token[:2] == (OPERATOR, ",")]
    return {
        ascii_upper(columns[end - 1].key)
        for end in [*ends, len(columns)]
        if end > 2
        and columns[end - 1].kind is not OPERATOR
        and _may_precede_alias(columns[end - 2])
    }


def _may_precede_alias(token: Token) -> bool:
    return token.key == ")" if token.kind is OPERATOR else token[:2] != (WORD, "DISTINCT")


def _unqualified_names(clauses: list[Token]) -> set[str]:
    pairs = pairwise(clauses)
    return {ascii_upper(token.key) for before, token in pairs if before[:2] != (OPERATOR, ".")}


def _max_tables(clause_syntax: list[str]) -> int:
    """Return an upper bound of the number of tables that a single SELECT joins."""
    clause = list(takewhile("WHERE".__ne__, clause_syntax))
    return 1 + clause.count(",") + clause.count("JOIN")


def _max_sort_terms(clause_syntax: list[str]) -> int:
    """Return an upper bound of the number of terms in GROUP BY and ORDER BY."""
    rest = list(dropwhile("BY".__ne__, clause_syntax))
    return rest.count("BY") + rest.count(",")
