"""The emulated disk has the latency and the limits that it claims, and a node its memory limit."""

import mmap
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.availability import disks, hosts, memory
from benchmarks.systems.base import output_of

pytestmark = [
    pytest.mark.e2e,
    # A disk's server is forked from the thread that has the namespaces.
    pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning"),
]
needs_disks = pytest.mark.skipif(
    not hosts.is_possible(), reason="needs root, FUSE and loop devices"
)


def time_reads(directory: Path, *, threads: int, reads: int, size: int, speed: float = 1) -> float:
    """Return the time for some uncached reads from a new disk. No two of them are adjacent."""

    def read(number: int) -> None:
        with open(directory / "disk/file", "rb", 0, opener=_open_direct) as file:
            assert os.preadv(file.fileno(), [mmap.mmap(-1, size)], 2 * number * size) == size

    def measure() -> float:
        hosts.isolate()
        with closing(disks.Disk(directory / "disk")) as disk:
            (disk.path / "file").write_bytes(bytes(2 * reads * size))
            disk.trim()
            disk.limit(speed)
            started = time.monotonic()
            with ThreadPoolExecutor(threads) as readers:
                list(readers.map(read, range(reads)))
            seconds = time.monotonic() - started
            disk.limit(0)
        return seconds

    with ThreadPoolExecutor(1) as isolated:  # The namespaces end with the thread.
        return isolated.submit(measure).result()


def _open_direct(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_DIRECT)


@needs_disks
def test_concurrent_requests_share_their_latency(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    latency, reads = 0.5, 64
    monkeypatch.setattr(disks, "LATENCY_SECONDS", latency + disks.OVERHEAD_SECONDS)
    seconds = time_reads(tmp_path, threads=reads, reads=reads, size=4096)
    assert latency <= seconds < latency * reads / 2


@needs_disks
@pytest.mark.parametrize(("reads", "size"), [(30, 4096), (10, 128 << 10)], ids=["IOPS", "bytes"])
def test_concurrent_requests_share_the_rates(tmp_path: Path, reads: int, size: int) -> None:
    speed = 0.02
    expected = reads * max(1 / disks.IOPS, size / disks.BYTES_PER_SECOND) / speed
    seconds = time_reads(tmp_path, threads=reads, reads=reads, size=size, speed=speed)
    assert seconds >= expected - disks.CREDIT_SECONDS


@pytest.mark.skipif(not memory.is_possible(), reason="needs to create a memory cgroup")
def test_node_sees_its_memory_limit() -> None:
    program = "from raftsql.server.memory_limit import read_limit; print(read_limit())"
    with closing(memory.MemoryLimit(256 << 20)) as limit:
        assert output_of(*limit.wrap([sys.executable, "-c", program])) == str(256 << 20)
