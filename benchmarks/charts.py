"""Draws the charts. Points are medians, and error bars span the range of the turns."""

from pathlib import Path

import matplotlib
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
            figure = _scaling(results, report.SCALING_NAMES[name])
            handles, labels = figure.axes[0].get_legend_handles_labels()
            figure.legend(handles, labels, loc="outside upper right", ncols=2, frameon=False)
            figure.savefig(directory / f"{name}.{suffix}", metadata={"Date": None})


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
