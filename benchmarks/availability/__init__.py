"""Measures how long faults and routine operations pause an application.

`events` lists what happens to a cluster (a `site`), `operators` does it to each system, and
`application` records what the clients see meanwhile.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from benchmarks.availability.events import Event
from benchmarks.availability.operators import OPERATORS
from benchmarks.availability.site import Site
from benchmarks.results import LOOPBACK, Cell
from benchmarks.runner import Runner, recording_failure


def measure(runner: Runner, events: Sequence[Event], shrink: int) -> None:
    """Put one cluster of each installed system through the events that apply to it.

    The systems don't take turns, so the earlier results of the other systems are kept.
    """
    for name, operator in OPERATORS.items():
        selected = [event for event in events if name in event.systems]
        if name not in runner.systems or not selected:
            continue
        runner.stop_clusters()
        system = runner.systems[name]
        site = Site(operator(system, runner.cluster(system)), runner.seconds, shrink)
        for event in selected:
            cell = Cell(event.scenario, LOOPBACK, name, runner.run, system.client.library, "s")
            with recording_failure(cell):
                event.measure(site, cell)
            others = (runner.results.find(event.scenario, LOOPBACK, each) for each in OPERATORS)
            runner.record([cell, *(each for each in others if each and each.system != name)])
            os.sync()
    runner.stop_clusters()
