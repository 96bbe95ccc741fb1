"""Samples a node's process, files and metrics for the soak test."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftsql_proto import admin_pb2
from raftsql_shell.output import CommandError
from tests.support.nodes import Nodes, call_admin
from tests.support.usage import cpu_seconds, resident_mb

MB: Final = 1_000_000
METRICS_TIMEOUT_S: Final = 5.0
METRIC_PATTERNS: Final = {
    "compactions": r"^raftsql_raft_log_compactions_total (\S+)",
    "full_collections": r'^python_gc_collections_total\{generation="2"\} (\S+)',
    "sessions": r"^raftsql_sessions (\S+)",
    "waiting": r"^raftsql_pending_writes (\S+)",
}
"""Regular expressions that extract the sampled values from a node's metrics."""

Sample = dict[str, float]


def sample(nodes: Nodes, number: int) -> Sample:
    """Return the current measurements of a node."""
    pid, directory = nodes.processes[number].pid, nodes.directory / f"node{number}"
    sizes = dict(_sizes(directory))
    values = {
        "memory_mb": resident_mb(pid),
        "handles": float(len(os.listdir(f"/proc/{pid}/fd"))),
        "threads": float(len(os.listdir(f"/proc/{pid}/task"))),
        "cpu_seconds": cpu_seconds(pid),
        "disk_mb": sum(sizes.values()) / MB,
        "journal_mb": sum(size for path, size in sizes.items() if "journal" in path.parts) / MB,
        "wal_mb": sum(size for path, size in sizes.items() if path.name.endswith("-wal")) / MB,
    }
    return values | _read_metrics(nodes.addresses[number - 1])


def stolen_seconds() -> float:
    """Return the CPU steal time since boot, in seconds.

    Steal time is CPU time that the hypervisor gave to other virtual machines.
    """
    with open("/proc/stat") as stat:
        return int(stat.readline().split()[8]) / os.sysconf("SC_CLK_TCK")


def _sizes(directory: Path) -> Iterator[tuple[Path, int]]:
    """Yield the disk use of each file. Skip files that are deleted during the scan."""
    for path in directory.rglob("*"):
        try:
            stat = path.stat()
        except FileNotFoundError:
            continue
        if path.is_file():
            yield path, stat.st_blocks * 512


def _read_metrics(address: str) -> Sample:
    try:
        response = call_admin(address, "Metrics", admin_pb2.MetricsRequest(), METRICS_TIMEOUT_S)
    except CommandError:
        return {}
    values = {}
    for name, pattern in METRIC_PATTERNS.items():
        match = re.search(pattern, response["text"], re.MULTILINE)
        if match:
            values[name] = float(match[1])
    return values
