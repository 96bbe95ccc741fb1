"""Commands about statements and the schema."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftsql_shell import config
from raftsql_shell.commands import command, words
from raftsql_shell.output import CommandError, caret, did_you_mean, fold, indent
from raftsql_shell.statements import literal, parse_value, terminated

if TYPE_CHECKING:
    from raftsql_shell.shell import Shell

T = TypeVar("T")


@command(".explain SQL", raw=True)
def explain(shell: Shell, sql: str) -> None:
    """Show SQLite's query plan as a tree.

    The statement is not run.
    """
    shell.last_statement = f"EXPLAIN QUERY PLAN {sql}"
    shell.text(plan_tree(shell.session.execute(shell.last_statement).fetchall()))


def plan_tree(rows: Sequence[Any]) -> str:
    children: dict[int, list[Any]] = {}
    for row in rows:
        children.setdefault(row[1], []).append(row)
    lines: list[str] = []

    def add_children(parent: int, before: str) -> None:
        siblings = children.get(parent, [])
        for number, row in enumerate(siblings, 1):
            last = number == len(siblings)
            lines.append(f"{before}{'└─ ' if last else '├─ '}{row[3]}")
            add_children(row[0], before + ("   " if last else "│  "))

    add_children(0, "")
    return "\n".join(lines) or "no plan: the statement reads no table"


@command(".check SQL", raw=True)
def check(shell: Shell, sql: str) -> None:
    """Ask whether a statement gives the same rows on all nodes.

    It is not run. The answer is `pure`, `pinned` (the time and random numbers are sent with the
    statement, so that all nodes use the same) or `refused`, with the reason and what to write.
    """
    found = shell.session.connection.examine(sql)
    kind = found.kind if found.kind != found.verdict else ""
    lines = [f"{found.verdict} ({kind})" if kind else found.verdict]
    if found.detail:
        screen = shell.options.screen
        detail = fold(found.detail, screen - 2, "") if screen else found.detail
        lines.append(indent(detail))
    if found.position >= 0:
        lines.append(indent(caret(sql, found.position)))
    shell.text("\n".join(lines))


@command(".parameter [list|set|unset|clear] [NAME] [VALUE]", raw=True)
def parameter(shell: Shell, text: str = "list") -> None:
    """Give values to the named parameters of statements, as :name.

    `.parameter set NAME VALUE` takes a number, NULL, x'00ff' for a blob, or a text. Put a text
    that looks like one of those into single quotes. `.parameter` alone lists them.
    """
    values = shell.session.parameters
    verb, _, rest = text.partition(" ")
    name, _, given = rest.strip().partition(" ")
    name = name.lstrip(":@$")
    if verb == "list" and not rest:
        rows = [(f":{each}", literal(value)) for each, value in values.items()]
        shell.table(["parameter", "value"], rows)
    elif verb == "set" and name.isidentifier() and given.strip():
        value = given.strip()
        is_quoted = value[0] == value[-1] == '"' and len(value) > 1
        values[name] = words(value)[0] if is_quoted else parse_value(value)
    elif verb == "unset" and name in values:
        del values[name]
    elif verb == "unset":
        raise CommandError(f"there is no parameter {name}")
    elif verb == "clear" and not rest:
        values.clear()
    else:
        raise CommandError(
            "usage: .parameter set NAME VALUE, .parameter unset NAME, .parameter clear"
        )


@command(".watch SECONDS [SQL]", raw=True)
def watch(shell: Shell, text: str) -> None:
    """Run a statement every SECONDS, until Ctrl-C.

    Without SQL, the last one that ran.
    """
    seconds, _, sql = text.partition(" ")
    sql = sql.strip() or shell.last_statement
    if not sql:
        raise CommandError("there is no statement to watch; usage: .watch SECONDS SQL")
    repeat(shell, parse_seconds(seconds), lambda: sql, shell.statement)


@command(".favorite [run|save|remove] [NAME] [SQL]", raw=True)
def favorite(shell: Shell, given: str = "") -> None:
    """Save statements under names, run them by name, or list them.

    `.favorite save NAME SQL` saves one (without SQL, the last one that ran); it may have named
    parameters. `.favorite NAME` runs it.
    """
    saved = config.favorites()
    verb, _, rest = given.partition(" ")
    if verb not in ("run", "save", "remove"):
        verb, rest = ("run", given) if given else ("list", "")
    name, _, sql = rest.strip().partition(" ")
    if verb == "list":
        shell.table(["favorite", "sql"], sorted(saved.items()))
    elif not name:
        raise CommandError(f"usage: .favorite {verb} NAME")
    elif verb == "save":
        text = sql.strip() or shell.last_statement
        if not text:
            raise CommandError("there is no statement to save; usage: .favorite save NAME SQL")
        config.save_favorites({**saved, name: text})
    elif name not in saved:
        raise CommandError(f"there is no favorite {name}; .favorite lists them")
    elif verb == "remove":
        del saved[name]
        config.save_favorites(saved)
    elif not shell.feed([saved[name]], ""):
        raise CommandError(f"{name} was not run to its end")


PAUSE_MIN_S: Final = 0.1
_CLEAR: Final = "\x1b[H\x1b[2J"


def parse_seconds(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0.0
    if not PAUSE_MIN_S <= seconds < 86_400:
        raise CommandError(f"{text!r}: expected seconds, from {PAUSE_MIN_S} up")
    return seconds


def repeat(shell: Shell, pause_s: float, read: Callable[[], T], draw: Callable[[T], None]) -> None:
    """Read, draw and wait until Ctrl-C.

    The screen is cleared after reading, because a node that does not answer takes some time.
    """
    clears = sys.stdout.isatty() and not shell.output.redirected
    try:
        while True:
            value = read()
            if clears:
                shell.output.write([_CLEAR])
            draw(value)
            if clears:
                shell.note(f"every {pause_s:g} s; Ctrl-C to stop")
            time.sleep(pause_s)
    except KeyboardInterrupt:
        if not shell.interactive:
            raise
        shell.note("")


# The schema.


NOT_INTERNAL = "name NOT LIKE 'sqlite\\_%' ESCAPE '\\'"


def _named(shell: Shell, kind: str, pattern: str) -> list[Any]:
    return shell.session.rows(
        f"SELECT name FROM sqlite_schema WHERE type = ? AND name LIKE ? AND {NOT_INTERNAL} "
        "ORDER BY name",
        kind,
        pattern,
    )


@command(".tables [PATTERN]")
def tables(shell: Shell, pattern: str = "%") -> None:
    """List the tables; PATTERN is one of LIKE, as in `.tables user%`."""
    shell.table(["table"], _named(shell, "table", pattern))


@command(".views [PATTERN]")
def views(shell: Shell, pattern: str = "%") -> None:
    """List the views; PATTERN is a pattern of LIKE."""
    shell.table(["view"], _named(shell, "view", pattern))


@command(".schema [TABLE]")
def schema(shell: Shell, table: str = "") -> None:
    """Show the CREATE statements of a table, or of all tables.

    Its indexes, triggers and views are shown too. TABLE may be a pattern of LIKE.
    """
    found = shell.session.rows(
        "SELECT sql FROM sqlite_schema WHERE sql IS NOT NULL AND tbl_name LIKE ? "
        f"AND {NOT_INTERNAL} ORDER BY tbl_name, type = 'table' DESC, type = 'view' DESC, name",
        table or "%",
    )
    if table and not found:
        raise no_such_table(shell, table)
    shell.text("".join(terminated(sql) for (sql,) in found))


@command(".indexes [TABLE]")
def indexes(shell: Shell, table: str = "%") -> None:
    """List the indexes of all tables, or of one.

    TABLE may be a pattern of LIKE. Indexes that SQLite created for a PRIMARY KEY or UNIQUE
    are listed too.
    """
    shell.table(
        ["index", "table", "unique", "columns"],
        shell.session.rows(
            "SELECT i.name, t.name, CASE i.\"unique\" WHEN 1 THEN 'yes' ELSE 'no' END, "
            "(SELECT group_concat(coalesce(c.name, '<expression>'), ', ') "
            "FROM (SELECT name FROM pragma_index_info(i.name) ORDER BY seqno) AS c) "
            "FROM sqlite_schema AS t, pragma_index_list(t.name) AS i "
            "WHERE t.type = 'table' AND t.name NOT LIKE 'sqlite\\_%' ESCAPE '\\' AND t.name LIKE ? "
            "ORDER BY t.name, i.name",
            table,
        ),
    )


@command(".describe TABLE")
def describe(shell: Shell, table: str) -> None:
    """List a table's or view's columns.

    With the type, NOT NULL, the default, and the position in the primary key.
    """
    found = shell.session.rows(
        "SELECT name, type, CASE \"notnull\" WHEN 1 THEN 'yes' ELSE 'no' END, dflt_value, "
        "nullif(pk, 0), CASE hidden WHEN 2 THEN 'virtual' WHEN 3 THEN 'stored' END "
        "FROM pragma_table_xinfo(?) WHERE hidden <> 1 ORDER BY cid",
        table,
    )
    if not found:
        raise no_such_table(shell, table)
    shell.table(["column", "type", "not null", "default", "primary key", "generated"], found)


def no_such_table(shell: Shell, name: str) -> CommandError:
    """Return the error for a missing table, with the most similar name."""
    known = [row[0] for kind in ("table", "view") for row in _named(shell, kind, "%")]
    hint = did_you_mean(name, known, ".tables lists what there is")
    return CommandError(f"there is no table {name}; {hint}")
