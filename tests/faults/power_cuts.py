"""Cuts the power of all nodes at different stages of large checkpoints and of a restore.

Unlike the power loss in `disks`, this one happens below a real file system, so it also covers the
kernel's writeback, changes to directories and the disk's write cache. It needs root.
"""

import argparse
import itertools
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import raftsql
from benchmarks.availability import hosts
from benchmarks.systems.base import output_of, wait_for
from benchmarks.systems.raftsql import PROGRAM, url_of
from tests.support import incidents

ROWS = 20_000
DATABASE_BYTES = 20_000_000
DISK_SPEED = 1 / 8
"""The factor that makes each stage long enough to be hit."""

CHECKPOINT_STAGES = 0.2, 0.4, 0.6, 0.8, 0.95, 1.1, 1.25, 1.4, 1.55, 1.7, 1.85, 2.0
"""How much the leader's disk has written, in database sizes. The WAL comes first."""

WITHOUT_SYNCS = """
from raftsql.replica.checkpoints.compactor import Compactor
from unittest.mock import Mock
create = Compactor.__init__
def create_without_syncs(self, path, disk, **options):
    create(self, path, Mock(), **options)
    self._connection.pragma("synchronous", "OFF")
Compactor.__init__ = create_without_syncs
import runpy
runpy.run_module("raftsql", run_name="__main__")
"""
"""The control: a node that omits only the syncs of its checkpoints."""


class DataLost(Exception):
    pass


class Cluster(hosts.Hosts):
    has_write_caches = True
    has_memory_limits = False
    disk_speed = DISK_SPEED
    has_syncs = True

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        logs = (directory / f"node{node}.log" for node in range(len(self.ports)))
        self.monitors = [incidents.Monitor(log) for log in logs]

    def start_node(self, node: int, command: list[str] | None = None) -> None:
        super().start_node(node, command)
        self.monitors[node].watch(self.processes[node])

    def command(self, node: int) -> list[str]:
        program = PROGRAM if self.has_syncs else [sys.executable, "-c", WITHOUT_SYNCS]
        # Frequent compaction makes the log depend on what the checkpoints have made durable.
        compacting = "--max-log-entries=20", "--log-tail-entries=5"
        return [*program, *super().command(node)[len(PROGRAM) :], *compacting]

    @property
    def url(self) -> str:
        return url_of(*self.ports)

    def connect(self) -> raftsql.Connection:
        return raftsql.connect(self.url, autocommit=True)

    def execute(self, sql: str) -> list[tuple[int, ...]]:
        with closing(self.connect()) as connection:
            return connection.execute(sql).fetchall()

    def when_written(self, which: int, sizes: float) -> Callable[[], bool]:
        """Return a condition on the disk of the leader (0) or of a follower (1 or 2)."""
        disk = self.disks[self.ports.index(self.endpoint().ports[which])]
        target = disk.written_bytes + sizes * DATABASE_BYTES
        return lambda: disk.written_bytes >= target

    def cut_power(self) -> None:
        for node, process in self.processes.items():
            self.monitors[node].expect_exit(process, -signal.SIGKILL)
            os.killpg(process.pid, signal.SIGKILL)
        for disk in self.disks.values():
            disk.cut_power()
        for process in self.processes.values():
            process.wait()

    def restore_power(self) -> None:
        for disk in self.disks.values():
            disk.restore_power()
        with self.unlimited():
            for node in self.disks:
                self.start_node(node)
            wait_for(lambda: self.has_exited() or self.find_leader(), "the restart", interval=0.2)
            if self.has_exited():
                raise DataLost(f"a node refuses to start: {self.log_tails()}")
            output_of(*PROGRAM, "verify", "--url", self.url)
            output_of(*PROGRAM, "compact", "--url", url_of(self.endpoint().ports[0]))

    def has_exited(self) -> bool:
        return any(process.poll() is not None for process in self.processes.values())

    def check_logs(self) -> None:
        """Raise DataLost if a node has found its database damaged."""
        logs = "".join(map(Path.read_text, self.directory.glob("*.log")))
        if found := re.search(r".*(repair|corrupt|diverged).*", logs):
            raise DataLost(f"a database is damaged: {found[0]}\n{self.log_tails()}")

    def log_tails(self) -> str:
        return "\n".join(log.read_text()[-2000:] for log in self.directory.glob("*.log"))


class Inserts(threading.Thread):
    """Inserts rows until `stop` is called, and records the version that each insert has seen."""

    _numbers = itertools.count()

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(daemon=True)
        self.acknowledged: dict[int, int] = {}
        self._connection = cluster.connect()
        self._stopped = threading.Event()
        self.start()
        wait_for(lambda: self.acknowledged, "the first insert")

    def run(self) -> None:
        insert = "INSERT INTO small VALUES (?, (SELECT version FROM large)) RETURNING version"
        with closing(self._connection), suppress(raftsql.Error):
            while not self._stopped.wait(0.02):
                number = next(self._numbers)
                (self.acknowledged[number],) = self._connection.execute(insert, [number]).fetchone()

    def stop(self) -> dict[int, int]:
        """Return the inserts so far. The driver may still repeat another one after the restart."""
        self._stopped.set()
        return dict(self.acknowledged)


def check(cluster: Cluster, acknowledged: dict[int, int], versions: set[int]) -> int:
    """Raise DataLost unless the inserts exist, and all large rows have one of the `versions`.

    Version 0 is the backup, whose restore replaces the inserts that have seen another version.
    """
    found = cluster.execute("SELECT version, count(*) FROM large GROUP BY version")
    if found not in ([(version, ROWS)] for version in versions):
        raise DataLost(f"expected {ROWS} rows with a version in {versions}, but found {found}")
    version = found[0][0]
    expected = {number for number, seen in acknowledged.items() if version or not seen}
    if missing := expected - {number for (number,) in cluster.execute("SELECT id FROM small")}:
        raise DataLost(f"{len(missing)} of {len(expected)} acknowledged inserts are missing")
    cluster.check_logs()
    return version


def cut_during_checkpoint(cluster: Cluster, version: int, stage: float) -> None:
    inserts = Inserts(cluster)
    is_due = cluster.when_written(0, stage)
    cluster.execute(f"UPDATE large SET version = {version}")
    wait_for(is_due, "the checkpoint", interval=0.005)
    cluster.cut_power()
    acknowledged = inserts.stop()
    cluster.restore_power()
    inserts.join()
    check(cluster, acknowledged, {version})
    print(f"checkpoint at {stage}: intact, with {len(acknowledged)} inserts", flush=True)


def cut_during_restore(cluster: Cluster, backup: Path, version: int, stage: str) -> None:
    inserts = Inserts(cluster)
    is_due = {
        "upload": cluster.when_written(0, 0.5),
        "transfer": cluster.when_written(1, 0.5),
        "switch": lambda: 0 in inserts.acknowledged.copy().values(),
    }[stage]
    with subprocess.Popen([*PROGRAM, "restore", backup, "--yes", "--url", cluster.url]) as restore:
        try:
            wait_for(is_due, f"the {stage}", interval=0.005)
            cluster.cut_power()
        finally:
            restore.kill()
    acknowledged = inserts.stop()
    cluster.restore_power()
    inserts.join()
    found = check(cluster, acknowledged, {0} if 0 in acknowledged.values() else {0, version})
    print(f"restore at {stage}: intact, with {len(acknowledged)} inserts", flush=True)
    if not found:
        cluster.execute(f"UPDATE large SET version = {version}")


def run(cluster: Cluster) -> None:
    backup = cluster.directory / "backup.db"
    cluster.start()
    with cluster.unlimited():
        cluster.execute("CREATE TABLE small (id INTEGER PRIMARY KEY, version)")
        cluster.execute(
            f"CREATE TABLE large AS WITH RECURSIVE n AS (SELECT 1 UNION ALL SELECT 1 FROM n"
            f" LIMIT {ROWS}) SELECT 0 AS version, zeroblob({DATABASE_BYTES // ROWS}) FROM n"
        )
        output_of(*PROGRAM, "backup", backup, "--url", cluster.url)
    try:
        for version, stage in enumerate(CHECKPOINT_STAGES, 1):
            cut_during_checkpoint(cluster, version, stage)
        for step in "upload", "transfer", "switch":
            cut_during_restore(cluster, backup, version, step)
    except (TimeoutError, RuntimeError, raftsql.Error) as error:
        cluster.check_logs()  # Damage can make any step fail.
        error.add_note(cluster.log_tails())
        raise
    incidents.check(cluster.monitors)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.power_cuts", description=__doc__)
    parser.add_argument("--without-syncs", action="store_true", help="Run the control, which fails")
    Cluster.has_syncs = not parser.parse_args().without_syncs
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    hosts.isolate()
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(Path(directory))
        try:
            run(cluster)
        except DataLost as error:
            print(f"Data was lost: {error}")
            return 1
        finally:
            cluster.stop()
    return 0


if __name__ == "__main__":
    sys.exit(main())
