"""Measures scenarios, and records the results.

The speed of a machine drifts, so the systems take short turns in rotating order. After every turn,
the workload checks the data. If a turn fails, its cell records the error and the run continues.
"""

import os
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from operator import sub
from pathlib import Path
from typing import Any

from benchmarks import network
from benchmarks.plan import Scenario
from benchmarks.results import Cell, Results
from benchmarks.systems.base import Cluster, System
from benchmarks.workers import Job, Pool, Sample, WorkerFailed

WARM_UP_FRACTION = 0.2
"""The unmeasured time at the start of each turn, as a fraction of the measured time."""
SETTLE_FRACTION = 0.4
"""The maximum wait for an idle machine before each turn, as a fraction of the measured time."""


@dataclass
class Tally:
    """The raw measurements behind one cell."""

    cell: Cell
    latencies: list[float] = field(default_factory=list)
    round_trips: list[float] = field(default_factory=list)
    loop_seconds: list[float] = field(default_factory=list)
    acknowledged: int = 0
    retried: int = 0

    def summarize(self) -> Cell:
        if self.acknowledged and not self.cell.error:
            self.cell.set_latencies(self.latencies)
            self.cell.round_trip_ms = round(statistics.median(self.round_trips) * 1000, 3)
            self.cell.retried = round(self.retried / self.acknowledged, 4)
            if self.loop_seconds:
                self.cell.loop_ms = round(statistics.median(self.loop_seconds) * 1000, 3)
        return self.cell


@contextmanager
def recording_failure(cell: Cell) -> Iterator[None]:
    """Store an exception in a cell instead of raising it."""
    try:
        yield
    except Exception as error:
        cell.error = " ".join(f"{type(error).__name__}: {error}".split())[:300]


class Runner:
    """Owns the clusters and the client processes of one run."""

    def __init__(
        self,
        systems: dict[str, System],
        networks: Sequence[str],
        conditions: dict[str, str],
        *,
        output: Path,
        directory: Path,
        seconds: float,
        turns: int,
    ) -> None:
        self.systems = systems
        self.directory = directory
        self.seconds = seconds
        self.run = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
        self.results = Results.load(output)
        self.results.runs[self.run] = self.conditions = conditions
        self._networks = networks
        self._output = output
        self._turns = turns
        self._started = time.monotonic()
        self._pool = Pool()
        self._clusters: dict[type[Cluster], Cluster] = {}
        self._loaded: set[tuple[Cluster, str]] = set()

    def close(self) -> None:
        """Stop the client processes and the clusters."""
        self._pool.close()
        self.stop_clusters()

    def cluster(self, system: System, **options: Any) -> Cluster:
        """Return a system's cluster. If it is not running, start it with the given options."""
        if system.cluster not in self._clusters:
            directory = Path(tempfile.mkdtemp(prefix=f"{system.name}-", dir=self.directory))
            self._clusters[system.cluster] = cluster = system.cluster(directory, **options)
            cluster.start()
        return self._clusters[system.cluster]

    def stop_clusters(self, keep: Collection[type[Cluster]] = ()) -> None:
        """Stop the clusters and delete their data, except for the kinds in `keep`."""
        with ExitStack() as stack:
            for kind in self._clusters.keys() - keep:
                cluster = self._clusters.pop(kind)
                stack.callback(shutil.rmtree, cluster.directory)
                stack.callback(cluster.stop)

    def measure(self, scenario: Scenario, set_up: Callable[[System], None] | None = None) -> None:
        """Measure a scenario. By default, `set_up` starts a cluster and loads the data."""

        def load(system: System) -> None:
            self.load(system, scenario)

        def turn(system: System, tally: Tally) -> None:
            self._take_turn(scenario, system, tally)

        self.alternate(
            scenario.name, scenario.systems, set_up or load, turn, networks=scenario.networks
        )
        with suppress(WorkerFailed):  # The pool has already replaced its processes.
            self._pool.disconnect()

    def load(self, system: System, scenario: Scenario) -> None:
        """Create a scenario's data, unless the system's cluster already has it."""
        cluster = self.cluster(system)
        if (key := (cluster, scenario.workload.data_set)) not in self._loaded:
            with closing(system.connect(cluster.endpoint())) as client:
                scenario.workload.set_up(client)
            self._loaded.add(key)
            os.sync()

    def alternate(
        self,
        name: str,
        system_names: Sequence[str],
        set_up: Callable[[System], None],
        turn: Callable[[System, Tally], None],
        *,
        networks: Sequence[str] = (),
        turns: int = 0,
    ) -> None:
        """Set up each installed system, then let the systems take turns on each network.

        The networks and the number of turns default to those of the run.
        """
        systems = [self.systems[each] for each in system_names if each in self.systems]
        if not systems:
            return
        self.stop_clusters(keep=[system.cluster for system in systems])
        errors = {}
        for system in systems:
            with recording_failure(outcome := Cell(name, "", system.name, self.run)):
                set_up(system)
            errors[system.name] = outcome.error
        for net in networks or self._networks:
            tallies = [
                Tally(Cell(name, net, system.name, self.run, error=errors[system.name]))
                for system in systems
            ]
            order = list(zip(systems, tallies, strict=True))
            with network.use(net):
                for _ in range(turns or self._turns):
                    for system, tally in order:
                        if not tally.cell.error:
                            with recording_failure(tally.cell):
                                turn(system, tally)
                    order.append(order.pop(0))
            self.record([tally.summarize() for tally in tallies])

    def record(self, cells: Sequence[Cell]) -> None:
        """Save and print cells."""
        self.results.replace(cells)
        self.results.save(self._output)
        minutes, seconds = divmod(int(time.monotonic() - self._started), 60)
        for cell in cells:
            if cell.error:
                outcome = f"FAILED: {cell.error}"
            elif seen := [str(each) for each in (cell.disruption, cell.figures) if each]:
                outcome = f"{', '.join(seen)}, elections={cell.elections}"
            else:
                outcome = f"{cell.median:10,.2f} {cell.unit}"
            print(
                f"{minutes:2}:{seconds:02}  {cell.scenario:19} {cell.network:10}"
                f"{cell.system:33} {outcome}",
                flush=True,
            )

    def _take_turn(self, scenario: Scenario, system: System, tally: Tally) -> None:
        workload = scenario.workload
        processes = scenario.processes
        seconds = self.seconds * scenario.time_factor
        cluster = self.cluster(system)
        endpoint = cluster.endpoint()
        tally.cell.client = (system.async_client if scenario.tasks else system.client).library
        tally.cell.unit = workload.unit
        with closing(system.connect(endpoint)) as client:
            rows_before = workload.count_rows(client)
            self._pool.send(processes, "prepare", Job(system, endpoint, workload, scenario.tasks))
            self._pool.receive(processes)
            wait_until_idle(self.seconds * SETTLE_FRACTION)
            loops_before = cluster.loop_seconds()
            start = time.monotonic() + seconds * WARM_UP_FRACTION
            self._pool.send(processes, "run", Sample(start, start + seconds))
            tally.round_trips += network.round_trips(start + seconds - time.monotonic())
            samples: list[Sample] = self._pool.receive(processes)
            loops = list(map(sub, cluster.loop_seconds(), loops_before))
            workload.check(client, rows_before, sum(sample.acknowledged for sample in samples))
        measured = samples[workload.background_clients :]
        if loops and (acknowledged := sum(sample.acknowledged for sample in measured)):
            tally.loop_seconds.append(max(loops) / acknowledged)
        operations = 0
        for sample in measured:
            operations += sample.completed
            tally.latencies += sample.latencies
            tally.retried += sample.retried
            tally.acknowledged += sample.acknowledged
        tally.cell.values.append(round(operations / seconds, 1))


def wait_until_idle(seconds: float) -> None:
    """Wait for the previous system's background work, until less than half of a core is busy."""
    deadline = time.monotonic() + seconds
    interval = 0.04
    while time.monotonic() + interval < deadline:
        before = _idle_seconds()
        time.sleep(interval)
        if _idle_seconds() - before > (os.cpu_count() - 0.5) * interval:
            return


def _idle_seconds() -> float:
    return float(Path("/proc/uptime").read_text().split()[1])
