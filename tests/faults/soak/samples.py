"""What a soak looks at every few seconds: each node's process, its files, and what it counts."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from benchmarks.usage import cpu_seconds, resident_mb
from raftsql_proto import admin_pb2
from raftsql_shell.output import CommandError
from tests.support.nodes import Nodes, call_admin

MB: Final = 1_000_000
ASK_S: Final = 5.0
COUNTED: Final = {
    "compactions": r"^raftsql_raft_log_compactions_total (\S+)",
    "full_collections": r'^python_gc_collections_total\{generation="2"\} (\S+)',
    "sessions": r"^raftsql_sessions (\S+)",
    "waiting": r"^raftsql_pending_writes (\S+)",
}
"""What a node says of itself, and where that stands in its metrics."""

Sample = dict[str, float]


def sample(nodes: Nodes, number: int) -> Sample:
    """One node, now."""
    pid, folder = nodes.processes[number].pid, nodes.directory / f"node{number}"
    sizes = dict(_sizes(folder))
    found = {
        "memory_mb": resident_mb(pid),
        "handles": float(len(os.listdir(f"/proc/{pid}/fd"))),
        "threads": float(len(os.listdir(f"/proc/{pid}/task"))),
        "cpu_seconds": cpu_seconds(pid),
        "disk_mb": sum(sizes.values()) / MB,
        "journal_mb": sum(size for path, size in sizes.items() if "journal" in path.parts) / MB,
        "wal_mb": sum(size for path, size in sizes.items() if path.name.endswith("-wal")) / MB,
    }
    return found | _counted(nodes.addresses[number - 1])


def stolen_seconds() -> float:
    """How long the machine's processors have been given to other machines, where it is told so."""
    with open("/proc/stat") as stat:
        return int(stat.readline().split()[8]) / os.sysconf("SC_CLK_TCK")


def _sizes(folder: Path) -> Iterator[tuple[Path, int]]:
    """What each file takes on the disk; files come and go while one looks."""
    for path in folder.rglob("*"):
        try:
            stat = path.stat()
        except FileNotFoundError:
            continue
        if path.is_file():
            yield path, stat.st_blocks * 512


def _counted(address: str) -> Sample:
    try:
        reply = call_admin(address, "Metrics", admin_pb2.MetricsRequest(), ASK_S)
    except CommandError:
        return {}
    found = {}
    for name, pattern in COUNTED.items():
        match = re.search(pattern, reply["text"], re.MULTILINE)
        if match:
            found[name] = float(match[1])
    return found
