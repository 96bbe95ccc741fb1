"""Describes the results of a search. It shows only a sample's `sql`, which has no values."""

from collections.abc import Iterator
from typing import Any, Final

from raftsql.advisor.search import Search, much_faster
from raftsql.advisor.trials import Run, Sample
from raftsql.api.status import printable_line
from raftsql_shell.formats import format_table
from raftsql_shell.output import indent, pluralize
from raftsql_shell.reports import format_size
from raftsql_shell.statistics import abbreviated, folded

MAX_LISTED: Final = 10
"""The number of statements in a table. JSON has all the statements that a change affects."""


def changes(search: Search) -> list[dict[str, Any]]:
    """Return the advice as `--json` prints it."""
    return [
        {
            "sql": change.sql,
            "size_bytes": size if change.key else 0,
            "build_seconds": round(seconds, 3),
            "faster": [_effect(s, before[s], after[s]) for s in much_faster(before, after)],
            "slower": [_effect(s, before[s], after[s]) for s in much_faster(after, before)],
        }
        for change, (size, seconds, before, after) in search.advice.items()
    ]


def _effect(sample: Sample, before: Run, after: Run) -> dict[str, Any]:
    times = {"before_ms": round(before.ms, 2), "after_ms": round(after.ms, 2)}
    return {"calls": sample.calls, **times, "sql": sample.sql, "cut_off": before.is_cut_off}


def recommendations(search: Search) -> Iterator[str]:
    """Yield a paragraph for each change."""
    for change in changes(search):
        size = f"takes {format_size(change['size_bytes'])}, and " * bool(change["size_bytes"])
        lines = [f"It {size}blocks writes for about {change['build_seconds']:.1f} s."]
        for title, effects in ("Faster:", change["faster"]), ("MUCH SLOWER:", change["slower"]):
            rows = [tuple(effect.values()) for effect in effects]
            lines += [title, _table(["before ms", "after ms"], rows)] if rows else []
        yield f"{printable_line(change['sql'])};\n" + indent("\n".join(lines)) + "\n\n"


def remarks(search: Search) -> Iterator[str]:
    """Yield the statements that remain slow, those that were skipped, and a conclusion."""
    slow = [(s, search.current[s]) for s in search.slow()]
    if slow and search.is_finished:
        rows = [(s.calls, round(run.ms, 2), s.sql, run.is_cut_off) for s, run in slow]
        yield f"Still slow, because no index saved enough:\n{indent(_table(['ms'], rows))}"
    if search.skipped:
        lines = [f"{abbreviated(s.sql)}\n  ! {why}" for s, why in search.skipped.items()]
        yield "Skipped:\n" + indent("\n".join(lines))
    yield _conclusion(search)


def _table(times: list[str], rows: list[tuple[Any, ...]]) -> str:
    """Format rows of calls, times, a statement, and whether its first time was cut off."""
    note = "cut off: it takes longer than that"
    shown = [(*row, abbreviated(sql), note * cut) for *row, sql, cut in rows[:MAX_LISTED]]
    more = f"\nand {len(rows) - MAX_LISTED} more" * (len(rows) > MAX_LISTED)
    return format_table(["calls", *times, "statement"], folded(shown)) + more


def _conclusion(search: Search) -> str:
    count = pluralize(len(search.current), "statement")
    if not search.samples:
        return "The nodes have counted no queries yet. Use the application, and then try again."
    if not search.is_finished:
        return "Interrupted: more changes may help, and some of these may be needless."
    if search.advice:
        share = search.total(search.current) / search.total(search.original)
        return (
            f"SQLite's work for {count} may fall to about {max(share, 0.01):.0%}, judging by one"
            " call of each.\nNothing was changed. Run the SQL in this order, or as a migration."
        )
    if search.slow():
        return f"Found no change that pays for {count}. Rewriting the slow ones may help."
    return f"Measured {count}, and none is slow. Use the slow pages, and then try again."
