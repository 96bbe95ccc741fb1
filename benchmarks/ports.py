"""Ports for servers that are about to start."""

from __future__ import annotations

import itertools
import os
import random
import socket

LOWEST, HIGHEST = 10_000, 32_767
"""Below those that a system gives to outgoing connections, which could take one at any moment."""


def free_port() -> int:
    """Return a free port, which this process gives out only once."""
    return next(port for port in _each if is_free(port))


def free_ports(count: int) -> list[int]:
    return [free_port() for _ in range(count)]


def is_free(port: int) -> bool:
    """Return whether no process listens on it now."""
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


_worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:])
_workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
_share = (HIGHEST + 1 - LOWEST) // _workers
_own = range(LOWEST + _worker * _share, LOWEST + (_worker + 1) * _share)
"""Workers of one test run look at the same time, each among ports of its own. They follow each
other, as some tests need them."""
_first = random.SystemRandom().randrange(len(_own))
"""Other processes begin at a place of their own."""
_each = itertools.cycle([*_own[_first:], *_own[:_first]])
