"""Compare raftsql with other databases under the same workloads.

    python -m benchmarks [--only writes,reads] [--without database-size] [--seconds 2]
                         [--nodes 3 1 5] [--rqlited PATH] [--peers etcd,sqlite3]
                         [--json FILE] [--markdown FILE] [--plots DIR]

docs/reference/benchmarks.md describes the workloads. Everything runs on loopback in temporary
directories. A database that is not installed is skipped with a note.
"""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path

from benchmarks import goals
from benchmarks.machine import described
from benchmarks.plots import Points, chart
from benchmarks.results import OURS, Report
from benchmarks.run import OWN_GROUPS, PEERS, run
from benchmarks.workloads import GROUPS

RATE, SERVERS, CLIENT, MEMORY = (
    ("rate", "a second"),
    ("servers_cpu", "server CPU seconds per 1,000"),
    ("client_us", "clients' processor, µs each"),
    ("memory_mb", "MB of the largest server"),
)
BY_SIZE = ("insert by size", "read by size")
PLOTS = (
    ("clients-inserts", "Single-row inserts", "clients", ("insert",), RATE),
    ("clients-reads", "Point reads", "clients", ("linearizable read", "stale read"), RATE),
    ("clients-mixed", "Nine reads per write", "clients", ("90 % reads",), RATE),
    ("processes", "Inserts by process count", "processes", ("insert",), RATE),
    ("row-size", "Inserts with 8 clients", "bytes", (), RATE),
    ("database-size", "64 clients while the database grows", "megabytes", BY_SIZE, RATE),
    ("cost-clients-inserts", "CPU cost of an insert", "clients", ("insert",), SERVERS),
    ("cost-clients-reads", "CPU cost of a read", "clients", ("linearizable read",), SERVERS),
    ("cost-driver", "CPU cost of the driver", "clients", ("insert", "linearizable read"), CLIENT),
    ("cost-row-size", "CPU cost of an insert with 8 clients", "bytes", (), SERVERS),
    ("cost-database-size", "CPU cost while the database grows", "megabytes", BY_SIZE, SERVERS),
    ("memory-database-size", "Memory while the database grows", "megabytes", BY_SIZE, MEMORY),
)
"""The charts to draw.

Each item holds the file name, the title, the x-axis tag, the workloads (empty for all) and the
metric.
"""
CLUSTER_SIZE = ("cluster-size", "raftsql cluster sizes")


def parse_arguments(arguments: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    groups = (*GROUPS, *OWN_GROUPS)
    parser.add_argument("--only", type=partial(_words, groups), help=f"of {', '.join(groups)}")
    parser.add_argument(
        "--without", type=partial(_words, groups), default=[], help="Groups to skip"
    )
    parser.add_argument("--seconds", type=float, default=3.0, help="Seconds per workload")
    parser.add_argument(
        "--nodes", type=int, nargs="+", default=[3, 1, 5],
        help="Cluster sizes. The first runs all workloads, and the others only inserts and reads",
    )  # fmt: skip
    parser.add_argument("--peers", type=partial(_words, PEERS), default=list(PEERS))
    parser.add_argument("--rqlited", type=Path, help="Path of the rqlited binary")
    parser.add_argument(
        "--size-mb", type=int, default=50, help="Database size in MB for interference tests"
    )
    parser.add_argument("--sizes-mb", type=int, nargs="+", default=[10, 100])
    parser.add_argument("--times", type=int, default=3, help="Number of leader failures to measure")
    parser.add_argument("--json", type=Path, metavar="FILE")
    parser.add_argument(
        "--markdown", type=Path, metavar="FILE", help="Write the results as Markdown"
    )
    parser.add_argument("--plots", type=Path, metavar="DIR", help="Directory for SVG charts")
    return parser.parse_args(arguments)


def _words(known: tuple[str, ...], text: str) -> list[str]:
    found = [word for word in text.split(",") if word]
    unknown = ", ".join(word for word in found if word not in known)
    if unknown:
        raise argparse.ArgumentTypeError(f"{unknown}: choose from {', '.join(known)}")
    return found


def write_plots(report: Report, directory: Path) -> None:
    """Write each chart that has more than one point."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, title, tag, workloads, (figure, y_label) in PLOTS:
        series = report.series(tag, workloads, figure=figure)
        if figure == CLIENT[0]:
            series = {name: line for name, line in series.items() if name.startswith(OURS)}
        _write(directory, name, title, tag, y_label, series)
    for figure, y_label in (RATE, SERVERS):
        name, title = CLUSTER_SIZE
        name = name if figure == RATE[0] else f"cost-{name}"
        _write(directory, name, title, "nodes", y_label, report.by_nodes(figure))


def _write(
    directory: Path, name: str, title: str, x_label: str, y_label: str, series: dict[str, Points]
) -> None:
    if any(len(points) > 1 for points in series.values()):
        (directory / f"{name}.svg").write_text(chart(title, x_label, y_label, series))


def main() -> None:
    """Run the benchmarks and write the results."""
    options = parse_arguments()
    machine = described()
    report = Report(partial(print, flush=True))
    report.note(", ".join(f"{name} {value}" for name, value in machine.items()))
    report.begin()
    run(options, report)
    report.compare(options.nodes[0])
    nodes = options.nodes[0]
    print(f"\n{report.table()}\n\n{goals.table(report.rows, nodes)}\n")
    for note in report.notes:
        print(f"-- {note}")
    if options.json:
        options.json.parent.mkdir(parents=True, exist_ok=True)
        options.json.write_text(report.json(machine, goals.to_json(report.rows, nodes)))
    if options.markdown:
        texts = (goals.markdown(report.rows, nodes), report.markdown(), report.costs())
        options.markdown.write_text("\n".join(texts))
    if options.plots:
        write_plots(report, options.plots)


if __name__ == "__main__":
    main()
