"""Measures what slow, waiting and dead clients cost the other clients of healthy nodes.

`shop` is a Django site. `sites` serves it with gunicorn, and records what its visitors see.
`events` lists the ways in which one copy of the site misbehaves while another one is watched.
"""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from typing import Any, Final

from benchmarks import network
from benchmarks.difficult.events import Event, Stage
from benchmarks.difficult.sites import Site
from benchmarks.results import LOGIN, LOOPBACK, POSTGRESQL, Cell
from benchmarks.runner import Runner, recording_failure
from raftsql_common import platform

SYSTEMS: Final[dict[str, dict[str, Any]]] = {
    LOGIN: {},
    POSTGRESQL: {"flags": ("--max_connections=2500",)},
}
"""The systems, and the options of their clusters."""


def measure(runner: Runner, events: Sequence[Event], shrink: int) -> None:
    """Put one cluster of each installed system through the events.

    The systems don't take turns, so the earlier results of the other systems are kept.
    """
    platform.raise_file_limit()
    if not network.is_private() and any(event.drops_packets for event in events):
        print("Skipping the hosts that vanish: they need a network namespace.", flush=True)
        events = [event for event in events if not event.drops_packets]
    for name, options in SYSTEMS.items():
        if name not in runner.systems or not events:
            continue
        runner.stop_clusters()
        system = runner.systems[name]
        cluster = runner.cluster(system, **options)
        with closing(system.connect(cluster.endpoint())) as client:
            database = client.django_settings()
        with closing(Site(database, cluster.directory)) as site:
            asyncio.run(site.request("install"))
        for event in events:
            cell = Cell(event.scenario, LOOPBACK, name, runner.run, system.client.library, "")
            with recording_failure(cell):
                asyncio.run(Stage(cluster, database, cell, runner.seconds, shrink).play(event))
            others = (runner.results.find(event.scenario, LOOPBACK, each) for each in SYSTEMS)
            runner.record([cell, *(each for each in others if each and each.system != name)])
    runner.stop_clusters()
