"""Describes the results of a search. Of a sample, it shows only the normalized SQL."""

import re
from collections.abc import Iterator
from typing import Any, Final

from raftsql.advisor.samples import Sample, StatementTotals
from raftsql.advisor.search import Measurements, Search, by_statement, total
from raftsql.advisor.trials import Cost
from raftsql.api.status import printable_line
from raftsql_shell.formats import format_table
from raftsql_shell.output import indent, pluralize
from raftsql_shell.reports import format_size
from raftsql_shell.statistics import abbreviated, folded

MAX_SHOWN_CHARACTERS: Final = 300


def changes(search: Search) -> list[dict[str, Any]]:
    """Return the advice as `--json` prints it."""
    return [
        {
            "sql": candidate.sql,
            "size_bytes": cost.size_bytes,
            "build_seconds": round(cost.build_seconds, 3),
            "insert_growth": cost.insert_growth and round(cost.insert_growth, 2),
            "faster": _effects(search.gains(candidate), before_ms=before, after_ms=after),
            "slower": _effects(
                search.losses(candidate), before_ms=search.original, after_ms=search.current
            ),
        }
        for candidate, (cost, before, after) in search.advice.items()
    ]


def _effects(samples: list[Sample], **columns: Measurements) -> list[dict[str, Any]]:
    """Return for each statement how many calls these samples stand for, and their mean times."""
    effects = []
    for statement, group in by_statement(samples).items():
        calls = min(max(round(sum(each.weight for each in group)), 1), statement.calls)
        times = {
            name: round(sum(column[each].ms * each.weight for each in group) / calls, 2)
            for name, column in columns.items()
        }
        effects.append({"sql": statement.sql, "calls": calls, **times})
    return effects


def recommendations(search: Search) -> Iterator[str]:
    """Yield a paragraph for each change."""
    for candidate, (cost, before, after) in search.advice.items():
        lines = [_cost(cost) if candidate.index_name else f"It {_pause(cost)}."]
        if candidate.index_name and re.search(r"JSON_EXTRACT\(|->>", candidate.sql):
            lines.append("A write will then fail if this column isn't valid JSON or NULL.")
        if faster := search.gains(candidate):
            lines += "Faster:", _table(faster, {}, before_ms=before, after_ms=after)
        if slower := search.losses(candidate):
            table = _table(slower, {}, before_ms=search.original, after_ms=search.current)
            lines += "MUCH SLOWER:", table
        yield f"{printable_line(candidate.sql)};\n" + indent("\n".join(lines))


def _pause(cost: Cost) -> str:
    return f"blocks writes for about {max(cost.build_seconds, 0.1):.1f} s"


def _cost(cost: Cost) -> str:
    growth = cost.insert_growth
    added = "an unknown time" if growth is None else f"about {max(growth, 0.01):.0%}"
    return f"It takes {format_size(cost.size_bytes)}, {_pause(cost)}, and adds {added} to inserts."


def remarks(search: Search) -> Iterator[str]:
    """Yield the statements that remain slow, those that were skipped, and a conclusion."""
    if search.is_finished and (slow := [s for group in search.slow().values() for s in group]):
        yield f"Still slow:\n{indent(_table(slow, search.verdicts, ms=search.current))}"
    if search.skipped:
        rows = [
            (each.calls, round(each.total_ms, 1), abbreviated(each.sql), search.skipped[each])
            for each in sorted(search.skipped, key=lambda each: each.total_ms, reverse=True)
        ]
        yield "Skipped:\n" + indent(format_table(["calls", "total ms", "statement"], folded(rows)))
    yield _conclusion(search)


def _table(
    samples: list[Sample], notes: dict[StatementTotals, str], **columns: Measurements
) -> str:
    rows, first = [], next(iter(columns.values()))
    effects = _effects(samples, **columns)
    for (statement, group), effect in zip(by_statement(samples).items(), effects, strict=True):
        sql = abbreviated(effect.pop("sql"), MAX_SHOWN_CHARACTERS)
        limit = "was cut off" if any(first[s].is_cut_off for s in group) else ""
        rows.append((*effect.values(), sql, f"{limit}; {notes.get(statement, '')}"))
    titles = ["calls", *(name.replace("_", " ") for name in columns), "statement"]
    return format_table(titles, folded(rows))


def _conclusion(search: Search) -> str:
    if not search.samples:
        return "The nodes have counted no queries yet. Use the application, and then try again."
    if not search.is_finished:
        return "Interrupted. More changes may help, and some of those above may be needless."
    count = len(search.samples)
    measured = f"Measured {count - len(search.skipped)} of {pluralize(count, 'statement')}"
    if search.advice:
        share = max(total(search.current) / total(search.original), 0.01)
        return (
            f"{measured}. Their time inside SQLite may fall to {share:.0%}, judging by a few calls"
            " of each.\n"
            "Nothing was changed. Run the SQL in this order, or put it in a migration."
        )
    if search.slow() or search.skipped:
        return f"{measured}, and found nothing to change."
    return f"{measured}, and none is slow. Run the slow queries, and then try again."
