"""Measures how long faults and routine operations pause an application.

`events` lists what happens to a cluster (a `site`), `operators` does it to each system, and
`application` records what the clients see meanwhile. Some events happen under a `full_load`.
`hosts` gives each node one of the `disks`, and limits its `memory`.
"""

import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.availability import hosts
from benchmarks.availability.events import Event
from benchmarks.availability.operators import OPERATORS
from benchmarks.availability.site import Site
from benchmarks.results import LOOPBACK, OWN_DISKS, RAFTSQL, Cell
from benchmarks.runner import Runner, recording_failure


def measure(runner: Runner, events: Sequence[Event], shrink: int) -> None:
    """Put raftsql through the events, with a cloud disk and a memory limit for each node."""
    runner.stop_clusters()
    hosts.isolate()
    runner.conditions[hosts.CONDITION] = hosts.describe()
    cluster = hosts.Hosts(Path(tempfile.mkdtemp(dir=runner.directory)))
    try:
        cluster.start()
        site = Site(OPERATORS[RAFTSQL](runner.systems[RAFTSQL], cluster), runner.seconds, shrink)
        _record(runner, site, events, OWN_DISKS)
    finally:
        cluster.stop()


def compare(runner: Runner, events: Sequence[Event], shrink: int) -> None:
    """Put each installed system through the events that apply to it, on one shared disk."""
    for name, operator in OPERATORS.items():
        selected = [event for event in events if name in event.systems]
        if name not in runner.systems or not selected:
            continue
        runner.stop_clusters()
        system = runner.systems[name]
        site = Site(operator(system, runner.cluster(system)), runner.seconds, shrink)
        _record(runner, site, selected, LOOPBACK)
    runner.stop_clusters()


def _record(runner: Runner, site: Site, events: Sequence[Event], setup: str) -> None:
    """The systems don't take turns, so the earlier results of the other systems are kept."""
    system = site.operator.system
    for event in events:
        cell = Cell(event.scenario, setup, system.name, runner.run, system.client.library, "s")
        with recording_failure(cell):
            event.measure(site, cell)
        others = (runner.results.find(event.scenario, setup, each) for each in OPERATORS)
        runner.record([cell, *(each for each in others if each and each.system != system.name)])
        if setup == LOOPBACK:
            os.sync()
