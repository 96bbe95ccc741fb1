"""Measures the queries that need statistics again, after the changes of `raftsql advise`."""

import json
import subprocess
from contextlib import closing
from random import Random

from benchmarks import plan
from benchmarks.results import LOGIN
from benchmarks.runner import Runner
from benchmarks.systems.base import System, output_of
from benchmarks.systems.raftsql import PROGRAM, url_of


def measure(runner: Runner, shrink: int) -> None:
    """Give both systems the advised indexes. PostgreSQL has statistics already."""
    scenarios = plan.orm_advised(shrink)
    changes = list[str]()

    def set_up(system: System) -> None:
        runner.load(system, scenarios[0])
        if system.name == LOGIN:
            changes.extend(_advice(runner, system, scenarios))
            runner.conditions["Advice"] = "; ".join(changes)
        with closing(system.connect(runner.cluster(system).endpoint())) as client:
            for sql in changes:
                client.execute(sql)

    runner.measure(scenarios[0], set_up)
    for scenario in scenarios[1:]:
        runner.measure(scenario)
    runner.stop_clusters()  # No other scenario may get the indexes.


def _advice(runner: Runner, system: System, scenarios: list[plan.Scenario]) -> list[str]:
    from benchmarks.workloads.django_setup import use_database

    endpoint = runner.cluster(system).endpoint()
    url = f"--url={url_of(*endpoint.ports, user='root')}"
    output_of(*PROGRAM, "statements", "--reset", url)
    with closing(system.connect(endpoint)) as client, closing(use_database(client)):
        for scenario in scenarios * 2:  # A statement that ran only once gets no advice.
            scenario.workload.operation(client, Random(0), number=1)()
    printed = subprocess.check_output([*PROGRAM, "advise", "--json", url])
    return [change["sql"] for change in json.loads(printed)]
