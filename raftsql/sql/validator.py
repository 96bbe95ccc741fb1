"""Checks that a statement has the same effect on every replica.

Replicas execute the same SQL, so a write must not depend on anything that differs between nodes.
The validator looks up the functions and tables of a statement's syntax tree (`sql/tree.py`) in the
allowlist (`sql/allowlist.py`), and returns one of three results:

- `Deterministic`: the effect depends only on the data.
- `Pinned`: the statement reads the clock or random numbers. The log entry contains the time and a
  seed, so all replicas get the same values. Strict mode rejects such writes.
- `Rejected`, with the position, the reason and an alternative.

The validator does not know the schema, and therefore cannot inspect the views and triggers that a
statement uses. In addition, sqlglot cannot parse every valid statement. SQLite's authorizer
(`engine/sqlite/authorizer.py`) is the backstop for both cases. The authorizer enforces the same
allowlist when the leader compiles the statement.
"""

import re
from itertools import zip_longest
from typing import Final

from raftsql.sql.access import CATALOG_TABLES, fold_name
from raftsql.sql.allowlist import (
    CLOCK_FUNCTIONS,
    CLOCK_WORDS,
    ORDER_DEPENDENT_AGGREGATES,
    PAGE_NUMBERS,
    PINNED_FUNCTIONS,
    REJECTED_FUNCTIONS,
    UNKNOWN_FUNCTION,
    Explanation,
    function_rejection,
    table_rejection,
)
from raftsql.sql.classify import (
    Classification,
    DeterminismMode,
    Deterministic,
    Pinned,
    StatementKind,
    VolatileCall,
    classify,
    default_tokens,
    reject,
    single_statement,
    without_explain,
)
from raftsql.sql.nesting import MAX_DEPTH, MIN_QUERY_DEPTH, TOO_DEEP, depth_of
from raftsql.sql.random_names import find_dependency
from raftsql.sql.references import joined_tables
from raftsql.sql.tree import FunctionCall, Outline, outline_of
from raftsql_common.tokens import (
    QUOTED,
    STRING,
    WORD,
    Token,
    TokenKind,
    ascii_upper,
    word,
)

_DETERMINISTIC: Final = Deterministic()

_NOTABLE_FUNCTIONS: Final = PINNED_FUNCTIONS | REJECTED_FUNCTIONS

_DATE_LITERAL: Final = re.compile(r"[-+0-9.]")
"""A pattern for the first character of a fixed date or time, as opposed to 'now' or 'subsec'."""

_DATABASE_LIST: Final = "PRAGMA_DATABASE_LIST"

_REVEALS_PATH: Final = Explanation(
    "it could reveal the path of the database file", "join the tables with ON"
)

_STRICT_PINNED: Final = Explanation(
    "it uses the clock or random numbers, and the cluster runs in strict mode",
    "compute the value in the application and pass it as a parameter",
)

_STRICT_LIMIT: Final = Explanation(
    "without ORDER BY it selects arbitrary rows, and the cluster runs in strict mode",
    "add ORDER BY with a unique key",
)

_STRICT_AGGREGATE: Final = Explanation(
    "its result depends on the order of the rows, and the cluster runs in strict mode",
    "add ORDER BY to its arguments or its OVER clause",
)

_STRICT_UNPARSED: Final = Explanation(
    "the statement is too long or too unusual to verify, and the cluster runs in strict mode",
    "simplify the statement, or pass the value as a parameter",
)


def validate(text: str, mode: DeterminismMode) -> tuple[Classification, Deterministic | Pinned]:
    """Classify and validate one statement.

    Raises:
        StatementRejected: The statement is not allowed.
    """
    tokens = single_statement(text)
    classification = classify(tokens)
    if len(text) * MIN_QUERY_DEPTH > MAX_DEPTH and depth_of(tokens) > MAX_DEPTH:
        reject(tokens, 0, "this statement", TOO_DEEP)
    if _DATABASE_LIST in text.upper() and _DATABASE_LIST in joined_tables(text):
        reject(tokens, 0, "a NATURAL or USING join with pragma_database_list", _REVEALS_PATH)
    if classification.kind is StatementKind.READ and _is_notable(tokens):
        return classification, _validate_query(without_explain(tokens))
    is_pragma = word(tokens, 0) == "PRAGMA"
    if classification.kind in (StatementKind.WRITE, StatementKind.DDL) and not is_pragma:
        return classification, _validate_write(tokens, mode)
    return classification, _DETERMINISTIC


def _is_notable(tokens: list[Token]) -> bool:
    """Return whether a query contains a name that makes full validation necessary.

    Most queries are not parsed, because queries are not replicated.
    """
    return word(tokens, 0) != "PRAGMA" and any(
        key in _NOTABLE_FUNCTIONS or table_rejection(key, in_write=False)
        for kind, key, _, _ in tokens
        if kind is WORD or kind is QUOTED
    )


def _validate_query(tokens: list[Token]) -> Deterministic | Pinned:
    outline = outline_of(tokens)
    if outline is None:
        return _result(tokens, _possible_calls(tokens, PINNED_FUNCTIONS))
    _check_names(tokens, outline, in_write=False)
    return _result(tokens, _pinned_calls(tokens, outline))


def _validate_write(tokens: list[Token], mode: DeterminismMode) -> Deterministic | Pinned:
    # The engine checks views and triggers, because ALTER TABLE can rewrite them.
    is_stored = word(tokens, 0) == "CREATE" and word(tokens, 1) != "TABLE"
    if not is_stored and (found := find_dependency(tokens)):
        reject(tokens, found.token, found.subject, found.explanation)
    outline = outline_of(tokens)
    if outline is None:
        if mode is DeterminismMode.STRICT:
            _check_strict_unparsed(tokens)
        return _result(tokens, _possible_calls(tokens, PINNED_FUNCTIONS))
    _check_names(tokens, outline, in_write=True)
    _check_page_numbers(tokens, outline)
    pinned = _pinned_calls(tokens, outline)
    if mode is DeterminismMode.STRICT:
        if pinned:
            reject(tokens, pinned[0], _call_name(tokens[pinned[0]]), _STRICT_PINNED)
        _check_order(tokens, outline)
    return _result(tokens, pinned)


def _result(tokens: list[Token], pinned: list[int]) -> Deterministic | Pinned:
    calls = tuple(VolatileCall(tokens[index].key, tokens[index].start) for index in pinned)
    return Pinned(calls) if calls else _DETERMINISTIC


def _call_name(token: Token) -> str:
    return token.key if token.key in CLOCK_WORDS else f"{fold_name(token.key)[:40]}()"


# The allowlist.


def _check_names(tokens: list[Token], outline: Outline, *, in_write: bool) -> None:
    defaults = default_tokens(tokens)
    for index in sorted(call.name for call in outline.calls):
        reason = function_rejection(tokens[index].key, in_write=in_write)
        # As in SQLite, an unknown function in a DEFAULT fails only an INSERT that needs the value.
        if reason and not (reason is UNKNOWN_FUNCTION and index in defaults):
            reject(tokens, index, _call_name(tokens[index]), reason)
    for index in sorted(outline.tables):
        if reason := table_rejection(ascii_upper(tokens[index].key), in_write=in_write):
            reject(tokens, index, fold_name(tokens[index].key), reason)


def _check_page_numbers(tokens: list[Token], outline: Outline) -> None:
    """Reject a reference to sqlite_schema.rootpage.

    This check finds only explicit references. The authorizer detects a `*` that includes the
    column.
    """
    for index in outline.columns:
        if tokens[index].key == "ROOTPAGE" and any(
            fold_name(tokens[table].key) in CATALOG_TABLES for table in outline.tables
        ):
            reject(tokens, index, "rootpage", PAGE_NUMBERS)


# The clock and random numbers.


def _pinned_calls(tokens: list[Token], outline: Outline) -> list[int]:
    """Return the tokens that may read the clock or a random number."""
    keywords = [index for index in outline.columns if word(tokens, index) in CLOCK_WORDS]
    return sorted(keywords + [call.name for call in outline.calls if _is_pinned(tokens, call)])


def _is_pinned(tokens: list[Token], call: FunctionCall) -> bool:
    name = tokens[call.name].key
    if name not in CLOCK_FUNCTIONS:
        return name in PINNED_FUNCTIONS
    first = CLOCK_FUNCTIONS[name]
    times = call.arguments if name == "TIMEDIFF" else call.arguments[first : first + 1]
    return not times or any(time is None or not _is_fixed_time(tokens[time]) for time in times)


def _is_fixed_time(token: Token) -> bool:
    if token.kind is STRING:
        return _DATE_LITERAL.match(token.key) is not None
    return token.kind is TokenKind.NUMBER


# Row order, in strict mode.


def _check_order(tokens: list[Token], outline: Outline) -> None:
    for start, count in outline.unordered_limits:
        if count is None or tokens[count][:2] != (TokenKind.NUMBER, "0"):
            keywords = (i for i in range(start or len(tokens)) if word(tokens, i) == "LIMIT")
            reject(tokens, max(keywords, default=0), "LIMIT", _STRICT_LIMIT)
    for call in outline.calls:
        name = tokens[call.name]
        if name.key in ORDER_DEPENDENT_AGGREGATES and not _is_ordered(tokens, outline, call):
            reject(tokens, call.name, _call_name(name), _STRICT_AGGREGATE)


def _is_ordered(tokens: list[Token], outline: Outline, call: FunctionCall) -> bool:
    if call.is_ordered or call.window is None:
        return call.is_ordered
    # Subqueries can define different windows with the same name.
    name = tokens[call.window].key
    orderings = [ordered for index, ordered in outline.windows.items() if tokens[index].key == name]
    return bool(orderings) and all(orderings)


# Statements that sqlglot cannot parse. The authorizer enforces the allowlist for them, but it knows
# nothing about strict mode, so these functions assume the worst about each name.


def _possible_calls(tokens: list[Token], names: frozenset[str]) -> list[int]:
    """Return the tokens with one of these names that could be function calls."""
    return [
        index
        for index, (token, following) in enumerate(zip_longest(tokens, tokens[1:]))
        if token.key in names
        and token.kind in (WORD, QUOTED)
        and (token.key in CLOCK_WORDS or (following is not None and following.key == "("))
    ]


def _check_strict_unparsed(tokens: list[Token]) -> None:
    for index in _possible_calls(tokens, PINNED_FUNCTIONS | ORDER_DEPENDENT_AGGREGATES):
        reject(tokens, index, _call_name(tokens[index]), _STRICT_UNPARSED)
    for index in range(len(tokens)):
        if word(tokens, index) == "LIMIT":
            reject(tokens, index, "LIMIT", _STRICT_UNPARSED)
