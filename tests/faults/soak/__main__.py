"""Run a soak test, which checks for resource leaks under a steady load.

The test runs three real nodes and one client process on this machine. Every few seconds, the test
samples each node's memory, file descriptors, threads and disk use, and the client's latencies.
After a warm-up, each series must stay within its growth limit. Use --leak to check that an injected
leak exceeds the limits.

While a hypervisor steals CPU time, latency reflects the load on the host. The run is extended to
replace those samples, and fails if it can't collect enough others.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import sys
import time
from pathlib import Path
from typing import Any, Final

from tests.faults.results import commit, machine
from tests.faults.soak.leaks import LEAKS
from tests.faults.soak.load import Load
from tests.faults.soak.plot import Panel, plot
from tests.faults.soak.samples import sample, stolen_seconds
from tests.faults.soak.trend import Limit, Points, Trend, fit_trend
from tests.support.nodes import Nodes

LOG_FLAGS: Final = ("--max-log-entries", "10000", "--log-tail-entries", "1000")
"""Options that make the nodes compact their logs about once a minute."""
MAX_STOLEN_CORES: Final = 0.02
"""A sample is disturbed if the hypervisor stole more than this fraction of a core."""
MAX_DURATION_FACTOR: Final = 3
"""Limit for the duration of an extended run, as a multiple of the requested duration."""
NODE_LIMITS: Final = {
    "memory_mb": ("memory, MB", Limit(0.06, 4)),
    "handles": ("open files and sockets", Limit(0.03, 2)),
    "threads": ("threads", Limit(0.03, 1)),
    "disk_mb": ("disk use, MB", Limit(0.1, 8)),
    "journal_mb": ("journal size, MB", Limit(0.15, 8)),
}
CLIENT_LIMITS: Final = {
    "writes_p50_ms": ("writes, p50 ms", Limit(0.3, 1)),
    "writes_p99_ms": ("writes, p99 ms", Limit(0.5, 15)),
    "reads_p50_ms": ("reads, p50 ms", Limit(0.3, 1)),
    "reads_p99_ms": ("reads, p99 ms", Limit(0.5, 15)),
}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m tests.faults.soak", description=__doc__)
    add = parser.add_argument
    add("--minutes", type=float, default=30.0, help="Duration in minutes (default: 30)")
    add("--rate", type=float, default=300.0, help="Operations per second (default: 300)")
    add("--interval", type=float, default=5.0, help="Seconds between samples (default: 5)")
    add("--leak", choices=list(LEAKS), default="", help="Leak to inject into the nodes")
    add(
        "--json",
        type=Path,
        default=Path("build/soak.json"),
        help="File for the samples (default: %(default)s)",
    )
    add("--plot", type=Path, metavar="FILE", help="Write an SVG plot to this file")
    add("--summary", action="store_true", help="Summarize the existing JSON file, and exit")
    return parser.parse_args()


class LeakingNodes(Nodes):
    """A cluster whose nodes have an injected leak."""

    def __init__(self, count: int, leak: str, *flags: str) -> None:
        super().__init__(count, *flags)
        self.program = (sys.executable, "-m", "tests.faults.soak.leaks", leak)


async def soak(nodes: Nodes, options: argparse.Namespace) -> dict[str, Any]:
    """Run the load while sampling the nodes, and return the measurements."""
    load = Load(nodes.url, options.rate)
    await load.prepare()
    started_at, samples, stolen = time.monotonic(), [], stolen_seconds()
    load_task = asyncio.create_task(load.run())
    load.latencies()
    missing_samples = math.ceil(options.minutes * 60 / options.interval)
    max_seconds = options.minutes * 60 * MAX_DURATION_FACTOR
    while missing_samples and not load_task.done():
        if (at := time.monotonic() - started_at) >= max_seconds:
            break
        await asyncio.sleep(options.interval - at % options.interval)
        seen = [await asyncio.to_thread(sample, nodes, number) for number in nodes.processes]
        now = time.monotonic() - started_at
        before, stolen = stolen, stolen_seconds()
        client = load.latencies() | {"stolen_seconds": stolen - before}
        is_disturbed = stolen - before > MAX_STOLEN_CORES * options.interval
        samples.append({"at": now, "client": client, "nodes": seen, "is_disturbed": is_disturbed})
        if not is_disturbed:
            missing_samples -= 1
    load.stopped = True
    await load_task
    return {
        "minutes": round(samples[-1]["at"] / 60, 1),
        "missing_samples": missing_samples,
        "rate": options.rate,
        "leak": options.leak,
        "machine": machine(),
        "commit": commit(),
        "operations": dict(load.operations),
        "errors": dict(load.errors),
        "samples": samples,
    }


def series(samples: list[dict[str, Any]]) -> dict[tuple[str, str], Points]:
    """Return the time series for each (measurement, process)."""
    result: dict[tuple[str, str], list[tuple[float, float]]] = {}
    for item in samples:
        for name, value in item["client"].items():
            result.setdefault((name, "client"), []).append((item["at"], value))
        for number, node in enumerate(item["nodes"], 1):
            for name, value in node.items():
                result.setdefault((name, f"node {number}"), []).append((item["at"], value))
    return dict(result)


def trends(data: dict[str, Any]) -> dict[tuple[str, str], Trend]:
    """Return the trend of each series that has a limit."""
    undisturbed = [item for item in data["samples"] if not item["is_disturbed"]]
    return {
        (name, process): fit_trend(points, limits[name][1])
        for limits, samples in ((NODE_LIMITS, data["samples"]), (CLIENT_LIMITS, undisturbed))
        for (name, process), points in series(samples).items()
        if name in limits
    }


def format_table(data: dict[str, Any]) -> str:
    """Return the trends as a Markdown table."""
    operations = sum(data["operations"].values())
    errors = ", ".join(f"{count} {name}" for name, count in data["errors"].items())
    last = data["samples"][-1]["nodes"]
    compactions = ", ".join(f"{node.get('compactions', 0):.0f}" for node in last)
    lines = [
        f"{data['minutes']:g} minutes at {data['rate']:g} operations per second: {operations} "
        f"operations, {errors or 'no errors'}; logs compacted {compactions} times; "
        f"{data['machine']}, commit {data['commit']}",
        "",
        "| measurement | process | median | growth after warm-up | limit | growth per hour "
        "| result |",
        "|---|---|---|---|---|---|---|",
    ]
    names = {name: title for name, (title, _) in (NODE_LIMITS | CLIENT_LIMITS).items()}
    for (name, process), item in sorted(trends(data).items()):
        lines.append(
            f"| {names[name]} | {process} | {item.median_value:.1f} | {item.growth:+.2f} | "
            f"{item.limit:.1f} | {item.hourly:+.1f} | {'flat' if item.is_flat else 'GROWS'} |"
        )
    return "\n".join(lines)


def panels(data: dict[str, Any]) -> list[Panel]:
    """Return the panels of the plot."""
    seen = series(data["samples"])
    result: list[Panel] = []
    for name, (title, _) in NODE_LIMITS.items():
        lines = {process: points for (n, process), points in seen.items() if n == name}
        result.append((title, lines))
    for name, title in (("wal_mb", "WAL size, MB"), ("full_collections", "full GC runs")):
        result.append(
            (title, {process: points for (n, process), points in seen.items() if n == name})
        )
    for part in ("p50", "p99"):
        lines = {kind: seen[f"{kind}_{part}_ms", "client"] for kind in ("writes", "reads")}
        result.append((f"latency {part}, ms", lines))
    if stolen := seen.get(("stolen_seconds", "client")):
        title = "CPU steal time, s"
        result.append((title, {"machine": stolen}))
    return result


def main() -> int:
    """Run or summarize a soak test. Return 1 if a series grows or samples are missing."""
    options = parse_options()
    if not options.summary:
        nodes = LeakingNodes(3, options.leak, *LOG_FLAGS) if options.leak else Nodes(3, *LOG_FLAGS)
        with nodes:
            data = asyncio.run(soak(nodes, options))
        options.json.parent.mkdir(parents=True, exist_ok=True)
        options.json.write_text(json.dumps(data) + "\n")
    data = json.loads(options.json.read_text())
    print(format_table(data))
    if options.plot is not None:
        title = (
            f"{data['minutes']:g} minutes at {data['rate']:g} operations per second, three nodes"
        )
        options.plot.write_text(plot(title, panels(data)))
    if missing := data["missing_samples"]:
        print(f"{missing} samples are missing because of CPU steal time; use a quieter machine")
        return 1
    return 0 if all(item.is_flat for item in trends(data).values()) else 1


if __name__ == "__main__":
    sys.exit(main())
