"""Limits a node's memory, including its page cache, with a cgroup below this process's own.

A page counts for the cgroup that reads it first, so no other process should read a node's files.
"""

import os
import re
import tempfile
from pathlib import Path

from benchmarks.systems.base import wait_for

_CGROUPS = Path("/sys/fs/cgroup")


def is_possible() -> bool:
    return _find_own_cgroup() is not None


def _find_own_cgroup() -> tuple[Path, str] | None:
    """Return this process's cgroup and the name of the limit's file, if children can have limits.

    In cgroup v2, only the root can both contain processes and pass a controller to its children.
    """
    memberships = Path("/proc/self/cgroup").read_text()
    if v1 := re.search(r"^\d+:memory:/(.*)", memberships, re.MULTILINE):
        own = _CGROUPS / "memory" / v1[1]
        return (own, "memory.limit_in_bytes") if os.access(own, os.W_OK) else None
    passed_on = _CGROUPS / "cgroup.subtree_control"
    if memberships == "0::/\n" and os.access(passed_on, os.W_OK):
        return (_CGROUPS, "memory.max") if "memory" in passed_on.read_text().split() else None
    return None


class MemoryLimit:
    """A cgroup. Check `is_possible` first."""

    def __init__(self, limit_bytes: int) -> None:
        parent, limit_file = _find_own_cgroup()
        self._path = Path(tempfile.mkdtemp(prefix="raftsql-bench-", dir=parent))
        (self._path / limit_file).write_text(str(limit_bytes))

    def wrap(self, command: list[str]) -> list[str]:
        """Return a command that runs `command` in the cgroup, without a further process."""
        return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', f"{self._path}/cgroup.procs", *command]

    def close(self) -> None:
        wait_for(lambda: not self._path.rmdir(), f"the processes in {self._path} to exit")
