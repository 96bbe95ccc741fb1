"""All workloads, by name."""

from typing import Final

from tests.faults.workloads.bank import Bank
from tests.faults.workloads.counters import Counters
from tests.faults.workloads.lists import Lists
from tests.faults.workloads.local_reads import LocalReads
from tests.faults.workloads.registers import Registers
from tests.faults.workloads.sessions import Sessions
from tests.faults.workloads.sets import Sets
from tests.faults.workloads.spread_reads import SpreadReads
from tests.faults.workloads.staleness import Staleness
from tests.faults.workloads.watches import Watches
from tests.faults.workloads.workload import Workload

WORKLOAD_CLASSES: Final = (
    Registers,
    Lists,
    Bank,
    Sets,
    Counters,
    Sessions,
    Staleness,
    Watches,
    SpreadReads,
    LocalReads,
)
WORKLOADS: Final[dict[str, type[Workload]]] = {cls.name: cls for cls in WORKLOAD_CLASSES}
