"""Parses a statement with sqlglot, and extracts its function calls, tables and LIMIT clauses.

sqlglot parses the statement's *shape* instead of the client's text. The shape consists of the
tokens that SQLite would see, with each name and literal replaced by its token index.

    INSERT INTO users (name) VALUES (lower('Ann'))
    INSERT INTO n2 ( n4 ) VALUES ( n8 ( '10' ) )

Parsing the shape has several advantages:

- Every node of the tree identifies its token, which gives errors their position.
- sqlglot's tokenizer, which differs from SQLite's, never sees comments, quotes or Unicode.
- sqlglot cannot mistake a name for a function or type of another dialect. sqlglot backtracks on
  such names, which takes exponential time for `int(int(int(...)))`.
- Statements that differ only in names and values have the same shape, so they are parsed once.

The tree is never turned back into SQL. See docs/decisions/0007-sql-validation.md.
"""

import logging
import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import accumulate
from typing import Final, NamedTuple, SupportsIndex

lazy import sqlglot
lazy from sqlglot import exp

from raftsql.sql.allowlist import CLOCK_WORDS
from raftsql_common.tokens import (
    KEYWORDS,
    OPERATOR,
    QUOTED,
    SEMICOLON,
    STRING,
    WORD,
    Token,
    matching_parentheses,
    word,
)

# sqlglot logs a warning for each statement that it cannot parse.
logging.getLogger("sqlglot").setLevel(logging.ERROR)

MAX_TOKENS: Final = 2_000
"""Maximum number of tokens to parse. The compiled parser holds the GIL and cannot be interrupted.
Rows of literals or `?` parameters after VALUES count as one token."""

MAX_DEPTH: Final = 30
"""Maximum nesting of parentheses. The parser takes about 25 stack frames for each level."""

MAX_NODES_PER_TOKEN: Final = 3
"""Maximum number of syntax tree nodes that sqlglot may create per token. Discarded nodes are
counted too, so the limit also restricts backtracking. Without a limit, a chain of joins takes
exponential time."""

MAX_EXCERPTS: Final = 600
"""Maximum number of excerpts that sqlglot may take for its errors. An error takes about three."""

MAX_CACHED_SHAPES: Final = 1_024

MAX_CACHED_SHAPE_LENGTH: Final = 2_048


class FunctionCall(NamedTuple):
    """A function call. Each integer is an index into the statement's list of tokens."""

    name: int
    arguments: tuple[int | None, ...]
    """The token index of each argument that is a single literal or parameter, and None for each
    argument that is any other expression."""
    is_ordered: bool
    """Whether the call's arguments or OVER clause contain ORDER BY."""
    window: int | None
    """The named window that the call's OVER clause refers to."""


class Limit(NamedTuple):
    """A LIMIT clause on unsorted rows. Each integer is an index into the statement's tokens."""

    start: int | None
    """The token index of the first name or literal after the LIMIT keyword."""
    row_count: int | None
    """The token index of the row count, if the count is a single literal or parameter."""


class Outline(NamedTuple):
    """The parts of a syntax tree that validation needs. Each integer is an index into the
    statement's tokens.

    Names that are SQL keywords, such as the function `replace`, are omitted.
    """

    calls: list[FunctionCall]
    tables: list[int]
    """Tables, views and table-valued functions."""
    columns: list[int]
    """Bare names in expressions. These include CURRENT_DATE and the other clock keywords."""
    windows: dict[int, bool]
    """The windows defined by WINDOW clauses, and whether each has an ORDER BY."""
    unordered_limits: list[Limit]


def outline_of(tokens: list[Token]) -> Outline | None:
    """Parse one statement. Return None if the statement is too long or sqlglot cannot parse it."""
    parts = [list(part) for part in _parts(tokens)]
    if sum(map(len, parts)) > MAX_TOKENS:
        return None
    shape = " ; ".join(_shape(tokens, part) for part in parts)
    return _parse_cached(shape) if len(shape) <= MAX_CACHED_SHAPE_LENGTH else _parse(shape)


def load() -> None:
    """Import sqlglot, which takes a third of a second. Raise an exception if it doesn't work."""
    if _parse("SELECT 1") is None:
        raise RuntimeError("sqlglot cannot parse SELECT 1")


# From tokens to a shape.


def _parts(tokens: list[Token]) -> Iterable[Iterable[int]]:
    """Return the token indexes of the statements and expressions to parse.

    sqlglot supports neither SQLite's triggers nor all of its column definitions. This function
    therefore extracts the nested statements and expressions, which are the only parts that can call
    a function or read a table.
    """
    match word(tokens, 0), word(tokens, 1):
        case "CREATE" | "ALTER", "TABLE":
            return _table_parts(tokens)
        case "CREATE", "TRIGGER":
            return _trigger_parts(tokens)
        case "CREATE", "INDEX" | "UNIQUE" if len(tokens) > 3:
            # sqlglot misreads an index name with a schema, so keep only the last token before ON.
            on = next((i for i in range(3, len(tokens)) if word(tokens, i) == "ON"), 1)
            return [[0, 1 + (word(tokens, 1) == "UNIQUE"), *range(on - 1, len(tokens))]]
        case ("CREATE", "VIRTUAL") | ("DROP", _):
            return []
        case _:
            return [range(len(tokens))]


def _table_parts(tokens: list[Token]) -> Iterator[range]:
    """Yield the defaults, checks and generated columns of a table, or the query that fills it."""
    ends, index = matching_parentheses(tokens), 0
    while index < len(tokens):
        keyword, index = word(tokens, index), index + 1
        if keyword in ("DEFAULT", "CHECK", "AS") and index in ends:
            yield range(index, ends[index] + 1)
            index = ends[index]
        elif keyword == "AS":
            yield range(index, len(tokens))
            return
        elif keyword == "DEFAULT":  # A literal or a clock keyword, which may have a sign.
            yield from (
                range(at, at + 1) for at in (index, index + 1) if word(tokens, at) in CLOCK_WORDS
            )


def _trigger_parts(tokens: list[Token]) -> list[range]:
    """Return the WHEN condition and the body of a trigger."""
    keywords = [word(tokens, index) for index in range(len(tokens))]
    begin = keywords.index("BEGIN") if "BEGIN" in keywords else 0
    when = keywords.index("WHEN") if "WHEN" in keywords[:begin] else begin
    return [range(when + 1, begin), range(begin + 1, len(tokens) - 1)]


_KEPT_KEYWORDS: Final = KEYWORDS - CLOCK_WORDS
"""The keywords that stay unchanged in a statement's shape. Clock keywords such as CURRENT_DATE are
replaced like names, because sqlglot's nodes for these keywords have no position."""


def _shape(tokens: list[Token], indexes: list[int]) -> str:
    words = []
    for index in indexes:
        kind, key, start, end = tokens[index]
        if kind is WORD and key in _KEPT_KEYWORDS:
            has_rows = key == "VALUES" and end - start > len(key)
            words.append("VALUES ( NULL )" if has_rows else key)
        elif kind is WORD or kind is QUOTED:
            words.append(f"n{index}")
        elif kind is OPERATOR or kind is SEMICOLON:
            words.append(key)
        else:
            words.append(f"'{index}'" if kind is STRING else str(index))
    # sqlglot supports neither of these forms. Conflict resolution does not affect validation.
    return _UPDATE_OR.sub("UPDATE", _REPLACE_INTO.sub("INSERT INTO", " ".join(words)))


_REPLACE_INTO: Final = re.compile("(?:INSERT OR )?REPLACE INTO")

_UPDATE_OR: Final = re.compile("UPDATE OR [A-Z]+")

_INVALID_COMPOUND: Final = re.compile("(?:UNION|INTERSECT|EXCEPT) (?!(?:ALL )?(?:SELECT|VALUES))")
"""A syntax error on which sqlglot can backtrack exponentially without any nodes or errors."""

_NAME: Final = re.compile(r"\bn[0-9]+\b")

_PLACEHOLDER: Final = re.compile("n?([0-9]+)")


# From a shape to an outline.


class _Source(str):
    """A statement that ends its own parsing once sqlglot has quoted it in too many errors.

    sqlglot catches its errors and backtracks, even after it has exceeded `max_nodes`. The compiled
    parser can't be subclassed or interrupted, so this is the only way to stop it.
    """

    excerpts = 0

    def __getitem__(self, key: SupportsIndex | slice) -> str:
        self.excerpts += 1
        if self.excerpts > MAX_EXCERPTS:
            raise RuntimeError("too much backtracking")
        return super().__getitem__(key)


def _parse(shape: str) -> Outline | None:
    if _INVALID_COMPOUND.search(shape):
        return None
    words = shape.split()
    if max(accumulate((item == "(") - (item == ")") for item in words), default=0) > MAX_DEPTH:
        return None
    dialect = sqlglot.Dialect.get_or_raise("sqlite")
    parser = dialect.parser(max_nodes=MAX_NODES_PER_TOKEN * len(words))
    try:
        trees = parser.parse(dialect.tokenize(shape), _Source(shape))
    except Exception:  # Besides ParseError, unusual input can cause almost any exception.
        return None
    outline = Outline([], [], [], {}, [])
    missing = set(_NAME.findall(shape))
    for node in (node for tree in trees if tree is not None for node in tree.walk()):
        if isinstance(node, exp.Identifier | exp.Anonymous | exp.Var):
            missing.discard(node.name)
        elif isinstance(node, exp.DataType):
            missing.discard(node.text("kind"))
        _add(outline, node)
    # sqlglot keeps syntax that it doesn't support as plain text, which could hide a call.
    return None if missing else outline


_parse_cached: Final = lru_cache(MAX_CACHED_SHAPES)(_parse)


def _add(outline: Outline, node: exp.Expr) -> None:
    if isinstance(node, exp.Limit) and _is_unordered(node):
        leaves = (_index(leaf) for leaf in node.walk())
        start = min((index for index in leaves if index is not None), default=None)
        outline.unordered_limits.append(Limit(start, _literal(node.expression)))
    if not isinstance(node, exp.Table | exp.Anonymous | exp.Column | exp.Window):
        return
    index = _index(node)
    if index is None:
        return
    follows_in = isinstance(node.parent, exp.In) and node.arg_key == "field"
    # sqlglot reads the alias in `FROM docs('word') over` as the start of a window.
    outer = node.parent if isinstance(node.parent, exp.Window) and node.arg_key == "this" else node
    if isinstance(node, exp.Table) or isinstance(outer.parent, exp.Table) or follows_in:
        outline.tables.append(index)
    elif isinstance(node, exp.Anonymous):
        outline.calls.append(_call(node, index))
    elif isinstance(node, exp.Column):
        outline.columns.append(index)
    elif node.arg_key == "windows":
        outline.windows[index] = bool(node.args.get("order"))


def _index(node: exp.Expr | None) -> int | None:
    """Return the token index encoded in a placeholder name or literal, or None for other nodes."""
    match = None if node is None else _PLACEHOLDER.fullmatch(node.name)
    return int(match[1]) if match else None


def _literal(node: exp.Expr | None) -> int | None:
    return _index(node) if isinstance(node, exp.Literal) else None


def _call(node: exp.Anonymous, name: int) -> FunctionCall:
    is_ordered = any(isinstance(argument, exp.Order) for argument in node.expressions)
    window = None
    call = node.parent if isinstance(node.parent, exp.Filter) else node
    if isinstance(over := call.parent, exp.Window) and call.arg_key == "this":
        is_ordered = is_ordered or bool(over.args.get("order"))
        window = _index(over.args.get("alias"))
    return FunctionCall(name, tuple(map(_literal, node.expressions)), is_ordered, window)


def _is_unordered(limit: exp.Limit) -> bool:
    """Return whether the result of a LIMIT depends on the order in which SQLite visits rows."""
    query = limit.parent
    if query is None or query.args.get("order") or isinstance(query.parent, exp.Exists):
        return False
    return not isinstance(query, exp.Select) or query.args.get("from_") is not None
