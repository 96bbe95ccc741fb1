"""The databases to measure. Each module lists its configurations in `SYSTEMS`."""

import importlib

from benchmarks.systems.base import System

MODULES = ["raftsql", "postgresql", "patroni"]


def installed() -> dict[str, System]:
    """Return the systems whose server and client are installed, and report the others."""
    systems = {}
    for name in MODULES:
        try:
            module = importlib.import_module(f"{__name__}.{name}")
            module.SYSTEMS[0].cluster.describe()
        except (ModuleNotFoundError, FileNotFoundError) as error:
            print(f"Skipping {name}, which is not installed: {error}", flush=True)
        else:
            systems |= {system.name: system for system in module.SYSTEMS}
    return systems
