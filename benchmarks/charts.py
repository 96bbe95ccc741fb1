"""Draws the charts. Bars and points are medians, and error bars span the range of the turns."""

from pathlib import Path

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter

from benchmarks import report
from benchmarks.results import DELAYED, LOOPBACK, RAFTSQL, Cell, Results

COLORS = {LOOPBACK: "#9ecae1", DELAYED: "#08519c"}
LABELS = {LOOPBACK: "Loopback", DELAYED: "1 ms round trip"}
STYLE = {
    "font.size": 9,
    "axes.titlesize": 10,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "svg.fonttype": "none",
    "svg.hashsalt": "raftsql",  # Makes the output reproducible.
}


def draw_all(results: Results, directory: Path, suffix: str = "svg") -> None:
    """Write one image for each chart that has results."""
    directory.mkdir(parents=True, exist_ok=True)
    with matplotlib.rc_context(STYLE):
        for name in report.charted(results):
            if name in report.SCALING_NAMES:
                figure = _scaling(results, report.SCALING_NAMES[name])
            else:
                figure = _comparison(results)
            handles, labels = figure.axes[0].get_legend_handles_labels()
            figure.legend(handles, labels, loc="outside upper right", ncols=2, frameon=False)
            figure.savefig(directory / f"{name}.{suffix}", metadata={"Date": None})


def _comparison(results: Results) -> Figure:
    scenarios = [name for name in report.TITLES if any(c.scenario == name for c in results.cells)]
    systems = [
        list(dict.fromkeys(cell.system for cell in results.cells if cell.scenario == scenario))
        for scenario in scenarios
    ]
    heights = [max(map(len, systems[n : n + 2])) for n in range(0, len(systems), 2)]
    figure = Figure(
        figsize=(10, 0.4 + 0.33 * sum(heights) + 0.6 * len(heights)), layout="compressed"
    )
    grid = figure.add_gridspec(len(heights), 2, height_ratios=heights, wspace=0.06)
    for position, (scenario, names) in enumerate(zip(scenarios, systems, strict=True)):
        axes = figure.add_subplot(grid[position])
        unit = next(cell.unit for cell in results.cells if cell.scenario == scenario)
        note = ", lower is better" if unit == "s" else ""
        axes.set_title(f"{report.TITLES[scenario]} ({unit}{note})")
        for network, offset in (LOOPBACK, -0.2), (DELAYED, 0.2):
            cells = [results.find(scenario, network, name) for name in names]
            _bars(axes, cells, network, offset)
        axes.set_yticks(range(len(names)), names)
        axes.set_ylim(len(names) - 0.5, -0.5)
        axes.margins(x=0.25)
        axes.set_xticks([])
        axes.spines.bottom.set_visible(False)
    return figure


def _bars(axes: Axes, cells: list[Cell | None], network: str, offset: float) -> None:
    rows = {row + offset: cell for row, cell in enumerate(cells) if cell and not cell.error}
    measured = list(rows.values())
    medians = [cell.median for cell in measured]
    style = {"color": COLORS[network], "label": LABELS[network], "error_kw": {"linewidth": 0.7}}
    axes.barh(list(rows), medians, height=0.4, xerr=_ranges(measured), **style)
    for row, cell in enumerate(cells):
        if cell:
            text = "failed" if cell.error else report.number(cell.median)
            position = (0 if cell.error else max(cell.values), row + offset)
            axes.annotate(text, position, (3, 0), textcoords="offset points", va="center", size=8)


def _scaling(results: Results, dimension: str) -> Figure:
    labels = list(report.SCALING[dimension])
    workloads = list(zip(*report.SCALING[dimension].values(), strict=True))
    figure = Figure(figsize=(3 + 3 * len(workloads), 3.2), layout="constrained")
    for position, scenarios in enumerate(workloads, 1):
        axes = figure.add_subplot(1, len(workloads), position)
        for network in report.NETWORKS:
            cells = [results.find(scenario.name, network, RAFTSQL) for scenario in scenarios]
            points = {x: cell for x, cell in enumerate(cells) if cell and not cell.error}
            measured = list(points.values())
            axes.errorbar(
                list(points), [cell.median for cell in measured], _ranges(measured),
                color=COLORS[network], label=LABELS[network], marker="o", capsize=3,
            )  # fmt: skip
        axes.set(title=scenarios[0].title, xlabel=dimension, ylabel="Operations per second")
        axes.set_xticks(range(len(labels)), labels)
        axes.set_ylim(bottom=0)
        axes.yaxis.set_major_formatter(EngFormatter(sep=""))
        axes.grid(axis="y", alpha=0.3)
    return figure


def _ranges(cells: list[Cell]) -> list[list[float]]:
    return [[c.median - min(c.values) for c in cells], [max(c.values) - c.median for c in cells]]
