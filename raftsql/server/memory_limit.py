"""The node's memory limit, and the defaults of the read settings that fit into it.

A container's runtime may kill the whole node if one read worker exceeds the limit. A database's
workers use at most (`max_read_workers` + 1) * `max_read_memory_bytes`, so the defaults keep that
product within three quarters of the limit. The rest is for the node's own process.
"""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftsql_common import platform

MAX_WORKERS: Final = 16
MIN_WORKERS: Final = 2
"""With only one worker, a slow query would hold up all others."""

MAX_WORKER_BYTES: Final = 1 << 30
USUAL_WORKER_BYTES: Final = 256 << 20
"""Enough for all but the largest values. A lower limit is chosen only if two workers don't fit."""
MIN_WORKER_BYTES: Final = 64 << 20

_CGROUP_FILES: Final = (
    (r"0::/(.*)", "sys/fs/cgroup", "memory.max", ""),
    (
        r"\d+:(?:\w+,)*memory(?:,\w+)*:/(.*)",
        "sys/fs/cgroup/memory",
        "memory.stat",
        "hierarchical_memory_limit ",
    ),
)
"""For cgroup v2 and v1: the line in /proc/self/cgroup, the mount point, the file with the limit,
and the text before the limit."""

_LIMIT: Final = r"([1-9]\d{0,17})"
"""A limit in bytes. Without a limit, cgroup v2 shows "max", and v1 a number with 19 digits."""


def read_limit(root: Path = Path("/")) -> int | None:
    """Return the lowest memory limit of this process's cgroup and its parents, in bytes, or None.

    A container may see its own cgroup at the mount point, which is the last of the parents.
    """
    limits = [
        int(limit)
        for membership, mount, name, label in _CGROUP_FILES
        for group in map(Path, _find(membership, root / "proc/self/cgroup"))
        for directory in (group, *group.parents)
        for limit in _find(label + _LIMIT, root / mount / directory / name)
    ]
    return min(limits, default=None)


def node_memory_bytes() -> int:
    """Return the memory that the node can use: the machine's, or its limit if that is lower."""
    physical = platform.physical_memory_bytes()
    return min(read_limit() or physical, physical)


def _find(pattern: str, path: Path) -> list[str]:
    """Return the group of `pattern` in each line that matches. An unreadable file has no lines."""
    with suppress(OSError, UnicodeError):
        return re.findall(f"^{pattern}$", path.read_text(), re.MULTILINE)
    return []


def read_settings(limit: int, workers: int | None, worker_bytes: int | None) -> tuple[int, int]:
    """Return `max_read_workers` and `max_read_memory_bytes`, choosing those that are None."""
    budget = limit * 3 // 4
    if worker_bytes is None:
        wanted = min(max(limit // 8, USUAL_WORKER_BYTES), MAX_WORKER_BYTES)
        fitting = min(wanted, budget // ((workers or MIN_WORKERS) + 1))
        worker_bytes = max(fitting >> 20 << 20, MIN_WORKER_BYTES)
    return workers or min(max(budget // worker_bytes - 1, MIN_WORKERS), MAX_WORKERS), worker_bytes
