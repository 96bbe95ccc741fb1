"""The spread-reads workload, whose clients move among the nodes (`load_balance_hosts=random`)."""

from collections import Counter
from collections.abc import Sequence

from tests.faults.checkers import barrier_reads
from tests.faults.history import CoverageGap
from tests.faults.lifecycle import Event
from tests.faults.workloads.barrier_reads import BarrierReads
from tests.faults.workloads.workload import READ, Endpoints


class SpreadReads(BarrierReads):
    name = "spread-reads"
    guarantee = "spread reads respect sessions, barriers and max_staleness"
    levels = ("linearizable", "quorum")
    """The levels of the barriers."""

    async def work(self, client: int, endpoints: Endpoints) -> None:
        connection = await endpoints.connect(0, load_balance_hosts="random", consistency=self.level)
        await self.run_client(client, connection)

    def coverage_gaps(self, events: Sequence[Event]) -> list[CoverageGap]:
        return barrier_reads.spread_coverage(self.history.operations)

    def summary(self) -> str:
        reads = Counter(op.node for op in self.history.operations if op.done and op.name == READ)
        return f"{super().summary()}; reads per node: {sorted(reads.values(), reverse=True)}"
