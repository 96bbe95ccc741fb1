"""The measurements, and the JSON file that stores them."""

import math
import statistics
from collections.abc import Sequence
from pathlib import Path

import msgspec

ROOT = Path(__file__).parent.parent
PUBLISHED = ROOT / "benchmarks" / "results.json"

LOOPBACK, DELAYED = "loopback", "1 ms"
OWN_DISKS = "own disks"
"""In place of a network: loopback, with a disk and a memory limit for each node."""
MIN_SAMPLES_FOR_P99 = 100

RAFTSQL = "raftsql"
CONCURRENT = "raftsql, CONCURRENT"
LOCAL = "raftsql, local reads"
LOGIN = "raftsql, with a login"
LOGIN_CONCURRENT = "raftsql, CONCURRENT, with a login"
SPREAD = "raftsql, spread reads"
LEARNERS = "raftsql, spread reads with learners"
RQLITE = "rqlite"
RQLITE_RAW = "rqlite, minimal client"
POSTGRESQL = "PostgreSQL"
PATRONI = "Patroni, tightest"


class Disruption(msgspec.Struct):
    """What an application saw during a fault or a routine operation. Times are in seconds."""

    seconds: float
    read_pause: float
    write_pause: float
    errors: int
    """The number of reads and autocommit writes that failed."""
    lost_transactions: int


class Cell(msgspec.Struct, omit_defaults=True):
    """The measurements of one system in one scenario on one network."""

    scenario: str
    network: str
    system: str
    run: str
    """The key of the run that measured this cell."""
    client: str = ""
    unit: str = "ops/s"
    values: list[float] = []
    """One value for each turn."""
    samples: int = 0
    """The number of latencies."""
    p50_ms: float | None = None
    p99_ms: float | None = None
    max_ms: float | None = None
    round_trip_ms: float | None = None
    """The median round trip of the network during the turns."""
    loop_ms: float | None = None
    """The CPU time of the busiest event loop per operation, as the median of the turns."""
    retried: float = 0.0
    """The fraction of operations that were retried, or that a local replica could not serve."""
    elections: int | None = None
    """The number of Raft terms that began during an event, or an operation on a large database."""
    failed_writes: int = 0
    """The number of writes that failed during an operation on the large database."""
    disruption: Disruption | None = None
    baseline_seconds: float | None = None
    """The duration of the statement that an event is about, for comparison with its pauses."""
    figures: dict[str, float | None] = {}
    """An event's further measurements, by name. None is a wait that didn't end in time."""
    error: str = ""

    @property
    def median(self) -> float:
        return statistics.median(self.values)

    def set_latencies(self, seconds: Sequence[float]) -> None:
        """Store the statistics of a list of latencies, except those that need more samples."""
        ordered = [round(each * 1000, 4) for each in sorted(seconds)]
        self.samples = len(ordered)
        if ordered:
            self.p50_ms = ordered[self.samples // 2]
            self.max_ms = ordered[-1]
        if self.samples >= MIN_SAMPLES_FOR_P99:
            self.p99_ms = ordered[math.ceil(self.samples * 0.99) - 1]


class Results(msgspec.Struct):
    runs: dict[str, dict[str, str]] = {}
    """The conditions of each run, keyed by its start time."""
    cells: list[Cell] = []

    @classmethod
    def load(cls, path: Path) -> Results:
        return msgspec.json.decode(path.read_bytes(), type=cls) if path.exists() else cls()

    def save(self, path: Path) -> None:
        """Write the results, omitting runs whose cells have all been replaced."""
        used = {cell.run for cell in self.cells}
        runs = {key: conditions for key, conditions in self.runs.items() if key in used}
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_suffix(".tmp")
        encoded = msgspec.json.encode(Results(runs, self.cells))
        temporary.write_bytes(msgspec.json.format(encoded, indent=1) + b"\n")
        temporary.replace(path)

    def replace(self, cells: Sequence[Cell]) -> None:
        """Add cells, and remove the earlier results for their scenarios and networks."""
        keys = {(cell.scenario, cell.network) for cell in cells}
        self.cells = [old for old in self.cells if (old.scenario, old.network) not in keys]
        self.cells += cells

    def find(self, scenario: str, network: str, system: str) -> Cell | None:
        key = scenario, network, system
        return next((c for c in self.cells if (c.scenario, c.network, c.system) == key), None)

    def median(self, scenario: str, network: str, system: str) -> float | None:
        """Return a cell's median, or None if the cell failed or was not measured."""
        cell = self.find(scenario, network, system)
        return cell.median if cell and not cell.error else None
