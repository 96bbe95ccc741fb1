"""Reads the CPU time and memory usage of processes.

All values are zero for a process that has exited.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


def resident_mb(pid: int | str = "self") -> float:
    """Return the resident memory of a process in megabytes."""
    for line in _read(Path(f"/proc/{pid}/status")).splitlines():
        if line.startswith("VmRSS"):
            return int(line.split()[1]) / 1024
    return 0.0


def peak_mb(pid: int) -> float:
    """Return the peak resident memory in megabytes since the process started or the peak was
    reset."""
    for line in _read(Path(f"/proc/{pid}/status")).splitlines():
        if line.startswith("VmHWM"):
            return int(line.split()[1]) / 1024
    return 0.0


def reset_peaks(pids: Iterable[int]) -> None:
    """Reset the peak memory counters of the processes."""
    for pid in pids:
        Path(f"/proc/{pid}/clear_refs").write_text("5")


def cpu_seconds(pid: int) -> float:
    """Return the CPU time in seconds of a process and its exited children."""
    fields = _read(Path(f"/proc/{pid}/stat")).rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def descriptors(pid: int) -> int:
    """Return the number of a process's open file descriptors."""
    try:
        return len(os.listdir(f"/proc/{pid}/fd"))
    except FileNotFoundError, ProcessLookupError, PermissionError:  # The last is for a zombie.
        return 0


def thread_names(pid: int) -> list[str]:
    """Return the name of each thread of a process."""
    names = (_read(path).strip() for path in Path(f"/proc/{pid}/task").glob("*/comm"))
    return [name for name in names if name]


def family(pids: Iterable[int]) -> list[int]:
    """Return the given process IDs and those of their descendants."""
    found, asked = [], list(pids)
    while asked:
        pid = asked.pop()
        found.append(pid)
        with suppress(FileNotFoundError):  # The process may have exited since it was listed.
            tasks = Path(f"/proc/{pid}/task").glob("*/children")
            asked += [int(child) for task in tasks for child in _read(task).split()]
    return found


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except FileNotFoundError, ProcessLookupError:
        return ""
