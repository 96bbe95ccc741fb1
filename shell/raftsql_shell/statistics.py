"""The tables of statement statistics and of activity, for the shell and the admin commands."""

import re
import textwrap
from collections.abc import Iterator
from operator import itemgetter
from typing import Final

from raftsql_proto.responses import (
    ActivityResponse,
    ResetStatementsResponse,
    SamplesResponse,
    StatementsResponse,
    StatementStatistics,
    UnlockResponse,
)
from raftsql_shell.formats import Row
from raftsql_shell.output import CommandError, pluralize
from raftsql_shell.reports import describe_holder

type Report = (
    StatementsResponse
    | SamplesResponse
    | ResetStatementsResponse
    | ActivityResponse
    | UnlockResponse
)
"""A response that combines those of all nodes."""

SORT_KEYS: Final = {
    "total": "total_ms",
    "calls": "calls",
    "mean": "mean_ms",
    "max": "max_ms",
    "rows": "rows",
    "errors": "errors",
    "conflicts": "conflicts",
    "wait": "lock_wait_ms",
}
"""The orders of the statistics, each with the field that it compares."""

STATEMENT_COLUMNS: Final = (
    "calls",
    "total ms",
    "mean ms",
    "max ms",
    "rows",
    "errors",
    "conflicts",
    "wait ms",
    "statement",
    "notes",
)

ACTIVITY_COLUMNS: Final = ("id", "kind", "state", "seconds", "node", "user", "client", "statement")

MAX_SHOWN: Final = 20
"""The number of statements in the table. JSON output has all of them."""

SQL_WIDTH: Final = 60
"""The width at which a table wraps a statement."""

MAX_SQL_CHARACTERS: Final = 160
"""The length beyond which a statement is shortened."""

_OMISSIONS: Final = (
    (r'\b\w+\.(?=["\w])|"\w+"\.|"', ""),
    (r"(?i)\b(SELECT(?: DISTINCT)?) (?:(?! FROM |SELECT ).){30,}+(?= FROM )", r"\1 …"),
    (r" ON \(\w+ = \w+\)| ON \w+ = \w+| (?:INNER|OUTER)(?= JOIN )", ""),
)
"""What ORMs spell out: qualifiers and quotes, lists of columns, and the details of joins."""

FIRST_CALLS: Final = 10
"""The number of calls that may take the slow path without a note, as new statements do."""

NO_ACTIVITY: Final = "no statement is running, and no transaction or result is open"

_STATES: Final = {"waiting": "waiting for lock", "locking": "holding lock"}


def ranked(report: StatementsResponse, order: str) -> list[StatementStatistics]:
    """Return the statements in descending order. Raises CommandError if `order` is unknown."""
    if order not in SORT_KEYS:
        raise CommandError(f"unknown order: {order!r}; use one of {', '.join(SORT_KEYS)}")
    return sorted(report["statements"], key=itemgetter(SORT_KEYS[order]), reverse=True)


def _shown(statements: list[StatementStatistics]) -> list[StatementStatistics]:
    """Return the first statements, and those that cost little but delay others with the lock."""
    idle = [each for each in statements[MAX_SHOWN:] if each["lock_idle_ms"] >= 1_000]
    return statements[:MAX_SHOWN] + idle[:MAX_SHOWN]


def statement_rows(statements: list[StatementStatistics]) -> list[Row]:
    """Return STATEMENT_COLUMNS for the first statements."""
    return [
        (
            s["calls"],
            round(s["total_ms"], 1),
            round(s["mean_ms"], 2),
            round(s["max_ms"], 1),
            s["rows"],
            s["errors"],
            s["conflicts"],
            round(s["lock_wait_ms"]),
            abbreviated(s["sql"]),
            "; ".join(notes(s)),
        )
        for s in _shown(statements)
    ]


def notes(statement: StatementStatistics) -> Iterator[str]:
    """Yield what may be wrong with a statement."""
    if statement["scans"]:
        yield f"scans all of {', '.join(statement['scans'])}"
    if statement["slow"]:
        yield "slow: run `raftsql advise` to look for an index"
    calls = statement["slow_path_calls"]
    if calls > max(FIRST_CALLS, statement["calls"] / 10):  # Any statement takes it occasionally.
        yield f"slow path in {pluralize(calls, 'call')}: {statement['slow_path_reason']}"
    if seconds := round(statement["lock_idle_ms"] / 1000, 1):
        yield f"clients were then idle for {seconds} s, holding the write lock"


def abbreviated(sql: str, limit: int = MAX_SQL_CHARACTERS) -> str:
    """Shorten a long statement. It keeps its conditions longest, because they tell it apart."""
    for pattern, replacement in _OMISSIONS:
        if len(sql) > MAX_SQL_CHARACTERS:
            sql = re.sub(pattern, replacement, sql)
    return sql if len(sql) <= limit else f"{sql[: limit // 2 - 1]}…{sql[-(limit // 2) :]}"


def folded(rows: list[Row]) -> Iterator[Row]:
    """Make statement rows narrow: wrap the SQL, and put the notes below it instead of beside it."""
    for *numbers, sql, remarks in rows:
        first, *others = textwrap.wrap(str(sql), SQL_WIDTH) or [""]
        yield *numbers, first
        for line in others + [f"! {note}" for note in str(remarks).split("; ") if note]:
            yield *[None] * len(numbers), line


def statement_summary(
    statements: list[StatementStatistics], since: str | None, database: str
) -> str:
    """Return the line below the table, which says what the table includes."""
    shown = len(_shown(statements))
    count = pluralize(len(statements), "statement")
    if shown < len(statements):
        count = f"{shown} of {count}"
    time = (since or "")[:19].replace("T", " ")
    return f"{count} in database {database} since {time} UTC; local reads are not included"


def activity_rows(report: ActivityResponse) -> list[Row]:
    return [
        (
            a["id"],
            a["kind"],
            _STATES.get(a["state"], a["state"]),
            a["seconds"],
            a["node_id"],
            a["user"],
            a["client"],
            abbreviated(a["sql"]),
        )
        for a in report["activities"]
    ]


def missing_nodes(report: Report) -> str:
    """Name the nodes that a response lacks, or return an empty string."""
    return "; ".join(
        f"node {node['node_id']} at {node['address']} {node['problem']}"
        for node in report["missing"]
    )


def partial_warning(report: Report) -> str:
    """Return a warning if a node is missing from the response, or else an empty string."""
    missing = missing_nodes(report)
    return missing and f"warning: the results are partial: {missing}"


def describe_reset(report: Report, database: str) -> str:
    """Describe the outcome of a reset. Raises CommandError if a node kept its statistics."""
    if missing := missing_nodes(report):
        raise CommandError(f"the statistics were reset on only some nodes: {missing}")
    return f"the statistics of database {database} were reset"


def describe_unlock(report: UnlockResponse, number: int) -> str:
    """Describe what Unlock did for the ID `number`. Raises CommandError if the ID had no match."""
    if holder := report["rolled_back"]:
        return f"rolled back: {describe_holder(holder)}"
    if activity := report["canceled"]:
        action = "rolled back" if activity["kind"] == "transaction" else "canceled"
        text = f"{action}: {activity['kind']} {activity['id']} after {activity['seconds']} s"
        return f"{text} ({activity['client']}) {abbreviated(activity['sql'])}".rstrip()
    if not number:
        return "no transaction holds the write lock"
    if missing := missing_nodes(report):
        raise CommandError(f"{number} is not running on the nodes that responded, but {missing}")
    raise CommandError(
        f"statement or transaction {number} has already finished, is being committed, or belongs"
        " to another database; nothing was canceled"
    )
