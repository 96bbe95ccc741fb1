"""Compares the median latency of the soaked cluster with that of a new cluster, the control.

A shared host's speed varies by more than the limit within minutes, even without steal time, so the
end of a run can't be compared with its start. Instead, the load alternates between two clusters.

`python -m tests.faults.soak.control RATE URL...` is the control's client. It is a new process too,
so that a driver that slows down with age affects only the soaked side.
"""

import asyncio
import json
import sys
from statistics import median
from subprocess import PIPE
from typing import Final, NamedTuple

from tests.faults.soak.load import Latencies, Load
from tests.faults.soak.trend import Limit

PAIRS: Final = 27
WARM_UP_PAIRS: Final = 3
LOAD_SECONDS: Final = 2.0

Pair = tuple[Latencies, Latencies]
"""The latencies of the control, and those of the soaked cluster directly afterward."""


class Comparison(NamedTuple):
    """The control's latency, the soaked cluster's excess over it, and the allowed excess."""

    control: float
    excess: float
    limit: float

    @property
    def is_flat(self) -> bool:
        return self.excess <= self.limit


def compare(pairs: list[Pair], name: str, limit: Limit) -> Comparison:
    """Compare one of the latencies."""
    level = median(control[name] for control, _ in pairs)
    excess = median(soaked[name] - control[name] for control, soaked in pairs)
    return Comparison(level, excess, limit.for_level(level))


async def alternate(load: Load, control_urls: list[str], rate: float) -> list[Pair]:
    """Alternate between `load` and the same load on the control."""
    command = [sys.executable, "-m", __name__, str(rate), *control_urls]
    client = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
    assert client.stdin is not None
    assert client.stdout is not None
    pairs = []
    try:
        for _ in range(WARM_UP_PAIRS + PAIRS):
            client.stdin.write(b"\n")
            line = await client.stdout.readline()
            assert line, "the control's client has exited"
            await load.run(LOAD_SECONDS)
            pairs.append((json.loads(line), load.latencies()))
    finally:
        client.stdin.close()
        await client.wait()
    return pairs[WARM_UP_PAIRS:]


async def run_client(urls: list[str], rate: float) -> None:
    """Run the load once for each line of input, and print its latencies."""
    async with Load(urls, rate) as load:
        while await asyncio.to_thread(sys.stdin.readline):
            await load.run(LOAD_SECONDS)
            print(json.dumps(load.latencies()), flush=True)


if __name__ == "__main__":
    asyncio.run(run_client(sys.argv[2:], float(sys.argv[1])))
