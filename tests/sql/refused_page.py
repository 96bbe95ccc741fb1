# ruff: noqa: E501
"""Writes docs/reference/sql.md from the lists themselves: `python -m tests.sql.refused_page`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from raftsql.sql import allowlist
from raftsql.sql.admission import statement_info
from raftsql.sql.allowlist import Explanation
from raftsql.sql.classify import Mode, Rejected

PAGE = Path(__file__).parents[2] / "docs/reference/sql.md"

STATEMENTS = [
    "ATTACH 'other.db' AS other",
    "DETACH other",
    "VACUUM INTO 'copy.db'",
    "CREATE TEMP TABLE x(a)",
    "CREATE TABLE temp.x(a)",
    'ALTER TABLE t ADD COLUMN "true"',
    "CREATE VIRTUAL TABLE x USING csv(…)",
    "CREATE VIRTUAL TABLE x USING dbstat",
    "INSERT INTO t SELECT * FROM sqlite_raftsql_…",
    "INSERT INTO t SELECT rootpage FROM sqlite_schema",
    "INSERT INTO t SELECT * FROM pragma_page_count",
    "UPDATE t SET a = no_such_function(1)",
    "EXPLAIN PRAGMA foreign_keys = ON",
    "SELECT 1; SELECT 2",
    "SELECT 'never closed",
]
STRICT = [
    "UPDATE t SET a = random()",
    "INSERT INTO t SELECT a FROM u LIMIT 1",
    "INSERT INTO t SELECT group_concat(a) FROM u",
]

HEAD = """\
# SQL that is refused, and what to write instead

All nodes run the same SQL and have to store the same rows. So time and randomness are *pinned*: every command carries
the leader's clock and a seed. `random()`, `randomblob()`, `CURRENT_TIMESTAMP` and `datetime('now')` work everywhere, also in defaults,
triggers and views. SQL that could still differ from node to node is refused before it reaches the log. The error says where and why.
If a view, trigger or default is too long or too unusual for the validator, it can be created, and the writes that use it fail instead.

Nodes run in UTC, so the modifiers `localtime` and `utc` change nothing. While the database has virtual tables,
`total_changes()` works only in a SELECT of its own.
"""

ADDED = """\
Nodes also have the functions that Django's SQLite backend needs. All programs may use them. `text REGEXP pattern` is
true if the pattern matches anywhere in the text. Patterns use [RE2 syntax](https://github.com/google/re2/wiki/Syntax). Unlike Python's `re`, RE2 has no
backreferences, lookaround or `(?x)`, and `$` does not match before a final newline. `\\w`, `\\d`, `\\s` and `\\b` cover only ASCII, so use `\\pL` to match any letter. Time zones are those of the release.
"""

VIRTUAL = """\
The tables that a virtual table keeps beneath itself (`docs_data`, `docs_content`, …) may be read. No index, foreign key,
trigger, view or other virtual table may refer to one, or to a table of SQLite's own: the module's writes pass all checks, and SQLite crashes.

A full-text table has a column of its own name. Writes may use it before `MATCH`, as the first argument of functions
like `bm25` and `snippet`, and as in `INSERT INTO docs(docs) VALUES ('optimize')`.
"""

PRAGMAS = """\
Other PRAGMAs without a value read from the node that is asked. Many are accepted with the value that they have anyway, such as
`journal_mode = WAL`, or because they only ask for memory. `PRAGMA optimize` does nothing; ANALYZE goes through the log. `PRAGMA busy_timeout = …` sets the connection's timeout in the Python driver. raftsql adds three PRAGMAs for [timeouts](limits.md#timeouts). All others that SQLite does not know are rejected.
"""

TAIL = """\
## Values and limits

NaN becomes NULL, as in SQLite, and infinity is kept. Integers beyond 64 bits and text with half a surrogate pair are refused.

SQLite's own [limits](limits.md) for a statement are 2,000 columns, 500 terms of a compound SELECT, and 1,000 for the depth of an expression, the
arguments of a function and triggers within triggers.

The time of a few functions is the product of their arguments' lengths, and a timeout can't interrupt them. So a pattern of LIKE or GLOB may have 1,000 bytes, and for REGEXP the
bytes of the text times the instructions of the compiled pattern may be 200 million (a typical pattern has 10 to 200 instructions). `json_patch` has no such limit: two objects of 20,000 keys each take six seconds, and a write that runs too far past its timeout [restarts the leader](../operations/runbooks/hung-write.md).
"""


def page() -> str:
    """The whole page."""
    parts = [
        HEAD,
        "## Statements\n",
        _table("Statement", _refusals(STATEMENTS)),
        "## Functions\n",
        "Refused everywhere:\n",
        _table("Function", _reasons(allowlist.FORBIDDEN_FUNCTIONS, "{}()")),
        "Refused in a write, a view, a trigger or a default:\n",
        _table("Function", _reasons(allowlist.LOCAL_FUNCTIONS, "{}()")),
        f"Pinned, and refused in strict mode: {_names(allowlist.PINNED_FUNCTIONS)}.\n",
        ADDED,
        "Added: "
        + _names(
            name
            for name in frozenset(allowlist.ADDED_FUNCTIONS) | allowlist.ADDED_AGGREGATES
            if not name.lower().startswith("django_")
        )
        + ", and Django's `django_…`.\n",
        f"No index and no generated column may use {_names(allowlist.UNSTABLE_FUNCTIONS)}:"
        " their answers follow the time zones of the release, or are random.\n",
        "## Virtual tables\n",
        f"Allowed in CREATE VIRTUAL TABLE: {_names(allowlist.REPLICATED_MODULES)}.\n",
        VIRTUAL,
        _table("Module", _reasons(allowlist.LOCAL_MODULES | allowlist.FORBIDDEN_MODULES, "{}")),
        "## PRAGMAs\n",
        f"Settings of the connection: {_names(allowlist.SETTING_PRAGMAS)}.\n",
        f"Writes, when they have a value: {_names(allowlist.WRITE_PRAGMAS)}.\n",
        "Reads of the schema, also as tables inside a write: "
        + _names(allowlist.SCHEMA_PRAGMAS)
        + ".\n",
        PRAGMAS,
        "Refused with and without a value:\n",
        _table("PRAGMA", _reasons(allowlist.REFUSED_PRAGMAS, "{}")),
        "Refused with any other value:\n",
        _table("PRAGMA", _reasons(allowlist.REFUSED_TO_SET, "{}")),
        "## Strict mode\n",
        "A cluster in strict mode also refuses writes that use pinned functions, or whose result depends on"
        " the order of rows that no ORDER BY gives. If the validator can't parse a write, any LIMIT and any"
        " pinned or order-dependent function in it is rejected:\n",
        _table("Statement", _refusals(STRICT, Mode.STRICT)),
        TAIL,
    ]
    return "\n".join(parts)


def _refusals(texts: list[str], mode: Mode = Mode.PINNED) -> Iterator[tuple[str, str]]:
    """Refused statements, each with its replacement."""
    for text in texts:
        verdict = statement_info(text, mode).verdict
        assert isinstance(verdict, Rejected), text
        yield text, verdict.instead


def _reasons(lists: Mapping[str, Explanation], shape: str) -> Iterator[tuple[str, str]]:
    """Refused names, each with its replacement."""
    for name, reason in sorted(lists.items()):
        yield shape.format(name.lower()), reason.instead


def _table(what: str, refused: Iterable[tuple[str, str]]) -> str:
    """A row for each replacement; the error itself has the reason."""
    alike: dict[str, list[str]] = {}
    for text, instead in refused:
        alike.setdefault(instead, []).append(f"`{text}`")
    rows = [f"| {', '.join(texts)} | {instead} |" for instead, texts in alike.items()]
    return "\n".join([f"| {what} | Instead |", "|---|---|", *rows]) + "\n"


def _names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name.lower()}`" for name in sorted(names))


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
