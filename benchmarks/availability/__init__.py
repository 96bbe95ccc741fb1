"""Measures how long faults and routine operations pause an application.

`events` lists what happens to a cluster (a `site`), `operators` administers it, and
`application` records what the clients see meanwhile. Some events happen under a `full_load`.
`hosts` gives each node one of the `disks`, and limits its `memory`.
"""

import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.availability import hosts
from benchmarks.availability.events import Event
from benchmarks.availability.operators import Operator
from benchmarks.availability.site import Site
from benchmarks.results import OWN_DISKS, RAFTSQL, Cell
from benchmarks.runner import Runner, recording_failure


def measure(runner: Runner, events: Sequence[Event], shrink: int) -> None:
    """Put raftsql through the events, with a cloud disk and a memory limit for each node."""
    runner.stop_clusters()
    hosts.isolate()
    runner.conditions[hosts.CONDITION] = hosts.describe()
    cluster = hosts.Hosts(Path(tempfile.mkdtemp(dir=runner.directory)))
    try:
        cluster.start()
        system = runner.systems[RAFTSQL]
        site = Site(Operator(system, cluster), runner.seconds, shrink)
        for event in events:
            cell = Cell(event.scenario, OWN_DISKS, RAFTSQL, runner.run, system.client.library, "s")
            with recording_failure(cell):
                event.measure(site, cell)
            runner.record([cell])
    finally:
        cluster.stop()
