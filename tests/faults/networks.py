"""Selects a test network that works on this machine."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.faults.namespaces import Namespaces
from tests.faults.network import Network
from tests.faults.packet_delay import Distance
from tests.faults.proxies import Proxies


def _create(name: str) -> Network:
    if name == "proxies":
        return Proxies()
    if name == "regions":
        return Namespaces(Distance(round_trip_ms=80))
    try:
        return Namespaces()
    except OSError, subprocess.TimeoutExpired:
        if name:
            raise
        return Proxies()


@contextmanager
def network(name: str = "") -> Iterator[Network]:
    """Create the named network, or else the best available one, and close it afterward."""
    created = _create(name)
    try:
        yield created
    finally:
        created.close()
