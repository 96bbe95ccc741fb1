"""Run a soak test, which checks for resource leaks under a steady load.

The test runs three real nodes with TLS, an archive and two databases, and one client process. Every
few seconds, it samples each process's memory, file descriptors, threads and disk use, the archive's
size, and the client's p99 latencies. It also samples the memory and file descriptors of the read
workers and their fork servers. After a warm-up, each series must stay within its growth limit. The
test then compares the median latencies with those of a new cluster, which takes two more minutes.
The intervals of the periodic jobs are short, and each job must still run in the second half of the
test. No node may exit or log an error, and no operation may fail. Use --leak to check that an
injected leak exceeds the limits.

While a hypervisor steals CPU time, stalls reflect the load on the host. The test ignores those
p99 latencies, and fails if too few others remain. If other programs share the machine, use --busy
to compare the p99 latencies with the new cluster's instead. That comparison misses rare stalls.

The latency checks need spare CPU time. The default rate can saturate two slow cores, and even a new
cluster's median then varies twentyfold. Use a lower --rate on such a machine.
"""

import argparse
import asyncio
import json
import sys
import time
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from tests.faults.results import commit, machine
from tests.faults.soak.cluster import SoakCluster, running_cluster
from tests.faults.soak.control import Comparison, alternate, compare
from tests.faults.soak.jobs import count_runs
from tests.faults.soak.leaks import LEAKS
from tests.faults.soak.load import Load
from tests.faults.soak.plot import Panel, plot
from tests.faults.soak.samples import sample, stolen_seconds
from tests.faults.soak.trend import Limit, Points, Trend, fit_trend
from tests.support import incidents

MAX_STOLEN_CORES: Final = 0.02
"""A sample is disturbed if the hypervisor stole more than this fraction of a core."""
MAX_DISTURBED_FRACTION: Final = 2 / 3
NODE_LIMITS: Final = {
    "memory_mb": ("memory, MB", Limit(0.06, 4)),
    "handles": ("file descriptors", Limit(0.03, 2, min)),
    "threads": ("threads", Limit(0.03, 1, min)),
    # gRPC starts with four threads, and adds one whenever it finds all of them busy. A thread ends
    # only after 20 idle seconds, so under a steady load, the pool keeps the size of its peak.
    "grpc_threads": ("gRPC's threads", Limit(0.03, 4, min)),
    "workers": ("read workers", Limit(0.03, 1, min)),
    "worker_memory_mb": ("largest worker's memory, MB", Limit(0.06, 4)),
    "worker_handles": ("largest worker's file descriptors", Limit(0.03, 2, min)),
    "fork_server_memory_mb": ("fork server's memory, MB", Limit(0.06, 2)),
    "fork_server_handles": ("fork server's file descriptors", Limit(0.03, 2, min)),
    "disk_mb": ("disk use, MB", Limit(0.1, 8)),
    "journal_mb": ("journal size, MB", Limit(0.15, 2)),
    "archive_files": ("archived files", Limit(0.3, 10)),
}
CLIENT_LIMITS: Final = {
    "writes_p99_ms": ("writes, p99 ms", Limit(0.5, 15)),
    "reads_p99_ms": ("reads, p99 ms", Limit(0.5, 15)),
}
CONTROL_LIMITS: Final = {
    "writes_p50_ms": ("writes, p50 ms", Limit(0.3, 1)),
    "reads_p50_ms": ("reads, p50 ms", Limit(0.3, 1)),
}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m tests.faults.soak", description=__doc__)
    add = parser.add_argument
    add("--minutes", type=float, default=30.0, help="Minutes of steady load (default: 30)")
    add("--rate", type=float, default=300.0, help="Operations per second (default: 300)")
    add("--interval", type=float, default=5.0, help="Seconds between samples (default: 5)")
    add("--busy", action="store_true", help="Other programs share this machine")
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


async def sample_under_load(
    cluster: SoakCluster, load: Load, seconds: float, interval: float
) -> list[dict[str, Any]]:
    """Run the load for `seconds`, and return one sample for each interval."""
    started_at = time.monotonic()
    samples = []
    stolen = stolen_seconds()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(load.run(seconds))
        while (at := time.monotonic() - started_at) < seconds:
            await asyncio.sleep(interval - at % interval)
            incidents.check(node.monitor for node in cluster.nodes)
            seen = await asyncio.to_thread(sample, cluster)
            now = time.monotonic() - started_at
            before, stolen = stolen, stolen_seconds()
            client = load.latencies() | {"stolen_seconds": stolen - before}
            is_disturbed = stolen - before > MAX_STOLEN_CORES * interval
            samples.append({"at": now, "client": client, "is_disturbed": is_disturbed, **seen})
    return samples


async def soak(cluster: SoakCluster, options: argparse.Namespace) -> dict[str, Any]:
    """Soak the nodes, compare them with new ones, and return the measurements."""
    async with Load(cluster.urls, options.rate) as load:
        samples = await sample_under_load(cluster, load, options.minutes * 60, options.interval)
        operations = dict(load.operations)
        with running_cluster(options.leak) as control:  # A real leak would be in both clusters too.
            pairs = await alternate(load, control.urls, options.rate)
    return {
        "minutes": options.minutes,
        "rate": options.rate,
        "leak": options.leak,
        "machine": machine(),
        "commit": commit(),
        "operations": operations,
        "samples": samples,
        "pairs": pairs,
    }


def series(samples: list[dict[str, Any]]) -> dict[tuple[str, str], Points]:
    """Return the time series for each (measurement, process)."""
    result: dict[tuple[str, str], list[tuple[float, float]]] = {}
    for item in samples:
        for name, value in item["client"].items():
            result.setdefault((name, "client"), []).append((item["at"], value))
        for process, resources in item["resources"].items():
            for name, value in resources.items():
                result.setdefault((name, process), []).append((item["at"], value))
    return dict(result)


def trends(data: dict[str, Any], *, is_busy: bool = False) -> dict[tuple[str, str], Trend]:
    """Return the trend of each series that has a limit."""
    undisturbed = [item for item in data["samples"] if not (is_busy or item["is_disturbed"])]
    return {
        (name, process): fit_trend(points, limits[name][1])
        for limits, samples in ((NODE_LIMITS, data["samples"]), (CLIENT_LIMITS, undisturbed))
        for (name, process), points in series(samples).items()
        if name in limits
    }


def comparisons(data: dict[str, Any], *, is_busy: bool) -> dict[str, Comparison]:
    """Return each comparison with the control, by title."""
    limits = CONTROL_LIMITS | CLIENT_LIMITS if is_busy else CONTROL_LIMITS
    return {title: compare(data["pairs"], name, limit) for name, (title, limit) in limits.items()}


def format_table(data: dict[str, Any], *, is_busy: bool = False) -> str:
    """Return the trends, the comparisons and the jobs as Markdown tables."""
    operations = sum(data["operations"].values())
    lines = [
        f"{data['minutes']:g} minutes at {data['rate']:g} operations per second: {operations} "
        f"operations; {data['machine']}, commit {data['commit']}",
        "",
        "| measurement | process | median | growth after warm-up | limit | growth per hour "
        "| result |",
        "|---|---|---|---|---|---|---|",
    ]
    names = {name: title for name, (title, _) in (NODE_LIMITS | CLIENT_LIMITS).items()}
    for (name, process), item in sorted(trends(data, is_busy=is_busy).items()):
        lines.append(
            f"| {names[name]} | {process} | {item.median_value:.1f} | {item.growth:+.2f} | "
            f"{item.limit:.1f} | {item.hourly:+.1f} | {'flat' if item.is_flat else 'GROWS'} |"
        )
    lines += [
        "",
        "| measurement | new cluster | excess | limit | result |",
        "|---|---|---|---|---|",
    ]
    lines += [
        f"| {title} | {item.control:.1f} | {item.excess:+.2f} | {item.limit:.1f} | "
        f"{'flat' if item.is_flat else 'GROWS'} |"
        for title, item in comparisons(data, is_busy=is_busy).items()
    ]
    lines += ["", "| job | database | runs | in second half | result |", "|---|---|---|---|---|"]
    lines += [
        f"| {job} | {database} | {runs.total} | {runs.recent} | "
        f"{'runs' if runs.recent > 0 else 'DOES NOT RUN'} |"
        for (job, database), runs in sorted(count_runs(data["samples"]).items())
    ]
    return "\n".join(lines)


def panels(data: dict[str, Any]) -> list[Panel]:
    """Return the panels of the plot."""
    seen = series(data["samples"])
    result: list[Panel] = []
    titles = {name: title for name, (title, _) in NODE_LIMITS.items()} | {"wal_mb": "WAL size, MB"}
    for name, title in titles.items():
        lines = {process: points for (n, process), points in seen.items() if n == name}
        result.append((title, lines))
    for part in ("p50", "p99"):
        lines = {kind: seen[f"{kind}_{part}_ms", "client"] for kind in ("writes", "reads")}
        result.append((f"latency {part}, ms", lines))
    if stolen := seen.get(("stolen_seconds", "client")):
        title = "CPU steal time, s"
        result.append((title, {"machine": stolen}))
    return result


def main() -> int:
    """Run or summarize a soak test. Return 1 if a check fails or the host was too busy."""
    options = parse_options()
    if not options.summary:
        options.json.unlink(missing_ok=True)
        with running_cluster(options.leak) as cluster:
            data = asyncio.run(soak(cluster, options))
        options.json.parent.mkdir(parents=True, exist_ok=True)
        options.json.write_text(json.dumps(data) + "\n")
    data = json.loads(options.json.read_text())
    print(format_table(data, is_busy=options.busy))
    if options.plot is not None:
        title = (
            f"{data['minutes']:g} minutes at {data['rate']:g} operations per second, three nodes"
        )
        options.plot.write_text(plot(title, panels(data)))
    disturbed = fmean(item["is_disturbed"] for item in data["samples"])
    if disturbed > MAX_DISTURBED_FRACTION and not options.busy:
        print(f"CPU steal time disturbed {disturbed:.0%} of the samples; use a quieter machine")
        return 1
    results: list[Trend | Comparison] = [
        *trends(data, is_busy=options.busy).values(),
        *comparisons(data, is_busy=options.busy).values(),
    ]
    all_jobs_run = all(runs.recent > 0 for runs in count_runs(data["samples"]).values())
    return 0 if all_jobs_run and all(item.is_flat for item in results) else 1


if __name__ == "__main__":
    sys.exit(main())
