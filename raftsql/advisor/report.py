"""Describes the results of a search. Of a sample, it shows only the normalized SQL."""

from collections.abc import Iterator
from typing import Any

from raftsql.advisor.search import Advice, Measurements, Search, much_faster
from raftsql.advisor.trials import Sample
from raftsql.api.status import printable_line
from raftsql_shell.formats import format_table
from raftsql_shell.output import indent, pluralize
from raftsql_shell.reports import format_size
from raftsql_shell.statistics import abbreviated, folded


def changes(search: Search) -> list[dict[str, Any]]:
    """Return the advice as `--json` prints it."""
    return [
        {
            "sql": change.sql,
            "size_bytes": advice.size_bytes,
            "build_seconds": round(advice.build_seconds, 3),
            "faster": [_effect(advice, s) for s in much_faster(advice.before, advice.after)],
            "slower": [_effect(advice, s) for s in much_faster(advice.after, advice.before)],
        }
        for change, advice in search.advice.items()
    ]


def _effect(advice: Advice, sample: Sample) -> dict[str, Any]:
    return {
        "sql": sample.normalized_sql,
        "calls": sample.calls,
        "before_ms": round(advice.before[sample].ms, 2),
        "after_ms": round(advice.after[sample].ms, 2),
    }


def recommendations(search: Search) -> Iterator[str]:
    """Yield a paragraph for each change."""
    for change, (size_bytes, seconds, before, after) in search.advice.items():
        cost = f"blocks writes for about {max(seconds, 0.1):.1f} s"
        lines = [
            f"It takes {format_size(size_bytes)}, and {cost}." if size_bytes else f"It {cost}."
        ]
        columns = {"before ms": before, "after ms": after}
        if faster := much_faster(before, after):
            lines += "Faster:", _table(faster, columns)
        if slower := much_faster(after, before):
            lines += "MUCH SLOWER:", _table(slower, columns)
        yield f"{printable_line(change.sql)};\n" + indent("\n".join(lines))


def remarks(search: Search) -> Iterator[str]:
    """Yield the statements that remain slow, those that were skipped, and a conclusion."""
    if search.is_finished and (slow := search.slow()):
        table = _table(slow, {"ms": search.current})
        yield f"Still slow. No index was found that would save much time:\n{indent(table)}"
    if search.skipped:
        lines = [f"{abbreviated(s.normalized_sql)}\n  ! {why}" for s, why in search.skipped.items()]
        yield "Skipped:\n" + indent("\n".join(lines))
    yield _conclusion(search)


def _table(samples: list[Sample], columns: dict[str, Measurements]) -> str:
    rows = []
    for sample in samples:
        measured = [column[sample] for column in columns.values()]
        times = (round(each.ms, 2) for each in measured)
        note = "stopped at the time limit" if measured[0].is_cut_off else ""
        rows.append((sample.calls, *times, abbreviated(sample.normalized_sql), note))
    return format_table(["calls", *columns, "statement"], folded(rows))


def _conclusion(search: Search) -> str:
    if not search.samples:
        return "The nodes have counted no queries yet. Use the application, and then try again."
    if not search.is_finished:
        return "Interrupted. More changes may help, and some of those above may be needless."
    measured = f"Measured {len(search.current)} of {pluralize(len(search.samples), 'statement')}"
    if search.advice:
        share = max(search.total(search.current) / search.total(search.original), 0.01)
        return (
            f"{measured}. Their time inside SQLite may fall to {share:.0%}, judging by one call of"
            " each.\n"
            "Nothing was changed. Run the SQL in this order, or put it in a migration."
        )
    if search.slow() or search.skipped:
        return f"{measured}, and found nothing to change."
    return f"{measured}, and none is slow. Run the slow queries, and then try again."
