"""Samples the nodes' processes, files and metrics for the soak test."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from urllib.request import urlopen

from prometheus_client.parser import text_string_to_metric_families

from raftsql_common.routing import DIRECTORY, MAIN
from tests.faults.soak.cluster import DATABASES, SECOND, SoakCluster
from tests.faults.soak.jobs import COMPACTION
from tests.support.usage import cpu_seconds, descriptors, family, resident_mb, thread_names

MB: Final = 1_000_000
METRICS_TIMEOUT_S: Final = 30.0
COMPACTIONS: Final = "raftsql_raft_log_compactions_total"
JOB_SUCCESSES: Final = "raftsql_job_successes_total"
GRPC_THREAD: Final = "event_engine"
"""The name of the threads in gRPC's pool."""


def sample(cluster: SoakCluster) -> dict[str, Any]:
    """Return the resources of each process and of the archive, and the counters of the jobs."""
    resources = {"archive": {"archive_files": _count_files(cluster.directory / "archive")}}
    for number, node in enumerate(cluster.nodes, 1):
        (lock,) = node.directory.glob(f"{DIRECTORY}/*/lock")
        resources[f"{MAIN} {number}"] = _resources(node.directory)
        resources[f"{SECOND} {number}"] = _resources(lock.parent)
    counters = [_job_counters(url) for url in cluster.metrics_urls.values()]
    jobs = {database: [node[database] for node in counters] for database in DATABASES}
    return {"resources": resources, "jobs": jobs}


def _resources(directory: Path) -> dict[str, float]:
    """Measure a data directory, the process that has locked it, and its read workers."""
    pid = int((directory / "lock").read_text())
    sizes = dict(_sizes(directory))
    threads = thread_names(pid)
    return {
        "memory_mb": resident_mb(pid),
        "handles": descriptors(pid),
        "threads": len(threads) - threads.count(GRPC_THREAD),
        "grpc_threads": threads.count(GRPC_THREAD),
        "cpu_seconds": cpu_seconds(pid),
        "disk_mb": sum(sizes.values()) / MB,
        "journal_mb": sum(size for path, size in sizes.items() if "journal" in path.parts) / MB,
        "wal_mb": sum(size for path, size in sizes.items() if path.name.endswith("-wal")) / MB,
        **_worker_resources(pid, directory),
    }


def _worker_resources(pid: int, directory: Path) -> dict[str, float]:
    """Measure a database's fork server and its largest read worker, if they are running.

    Workers start and exit with the load, so their sum would hide a leak in one of them.
    """
    # Only the fork server, which is listed first, and its workers name the database file.
    found = [each for each in family([pid]) if _last_argument(each).parent == directory]
    servers, workers = found[:1], found[1:]
    result: dict[str, float] = {"workers": len(workers)}
    for name, pids in (("fork_server", servers), ("worker", workers)):
        if pids:
            result[f"{name}_memory_mb"] = max(map(resident_mb, pids))
            result[f"{name}_handles"] = max(map(descriptors, pids))
    return result


def _last_argument(pid: int) -> Path:
    """Return the end of a process's command line, or an empty path if the process has exited."""
    try:
        return Path(Path(f"/proc/{pid}/cmdline").read_text().rstrip("\0").rpartition("\0")[2])
    except FileNotFoundError, ProcessLookupError:
        return Path()


def stolen_seconds() -> float:
    """Return the CPU steal time since boot, in seconds.

    Steal time is CPU time that the hypervisor gave to other virtual machines.
    """
    with open("/proc/stat") as stat:
        return int(stat.readline().split()[8]) / os.sysconf("SC_CLK_TCK")


def _sizes(directory: Path) -> Iterator[tuple[Path, int]]:
    """Yield the disk use of one database's files. Skip files that are deleted during the scan."""
    for parent, directories, files in os.walk(directory):
        if DIRECTORY in directories:
            directories.remove(DIRECTORY)
        for path in (Path(parent, name) for name in files):
            with suppress(FileNotFoundError):
                yield path, path.stat().st_blocks * 512


def _count_files(directory: Path) -> float:
    return sum(len(directories) + len(files) for _, directories, files in os.walk(directory))


def _job_counters(url: str) -> dict[str, dict[str, int]]:
    """Return the number of runs on one node, by database and job."""
    with urlopen(url, timeout=METRICS_TIMEOUT_S) as response:
        lines = response.read().decode().splitlines()
    # Parsing all metrics would delay the clients, which run in this process.
    text = "\n".join(line for line in lines if line.startswith((COMPACTIONS, JOB_SUCCESSES)))
    counters: dict[str, dict[str, int]] = {database: {} for database in DATABASES}
    for group in text_string_to_metric_families(text):
        for metric in group.samples:
            job = COMPACTION if metric.name == COMPACTIONS else metric.labels["name"]
            counters[metric.labels.get("database", MAIN)][job] = int(metric.value)
    return counters
