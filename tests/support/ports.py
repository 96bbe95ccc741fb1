"""Allocates free ports for servers that tests start, and releases them.

With TLS, a node also listens on its peer port, 1,000 above its client port. Only ports in the even
thousands are allocated, so each port comes with a peer port that nothing else is given.
"""

import asyncio
import itertools
import os
import random
import socket

LOWEST, HIGHEST = 10_000, 31_999
"""The range of ports to allocate, which is below the ephemeral ports of outgoing connections."""
PEER_PORT_OFFSET = 1_000
"""The default of the `peer_port_offset` setting."""


def free_port() -> int:
    """Return a free port that this process has not returned recently."""
    return next(port for port in _candidates if _is_free_pair(port))


def free_ports(count: int) -> list[int]:
    return [free_port() for _ in range(count)]


def consecutive_free_ports(count: int) -> list[int]:
    """Return up to ten consecutive free ports with four digits, as in the documentation."""
    starts = [start for start in range(4100, 9000, 10) if _is_client_port(start)][_worker::_workers]
    random.SystemRandom().shuffle(starts)
    for start in starts:
        ports = list(range(start, start + count))
        if all(map(_is_free_pair, ports)):
            return ports
    raise AssertionError("no free ports")


def _is_client_port(port: int) -> bool:
    return port // PEER_PORT_OFFSET % 2 == 0


def _is_free_pair(port: int) -> bool:
    return is_free(port) and is_free(port + PEER_PORT_OFFSET)


def is_free(port: int) -> bool:
    """Return whether the port can be bound."""
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


async def stop_listening(server: asyncio.Server) -> None:
    """Close a server, after its callback has received every connection that it has accepted.

    asyncio takes several iterations to set up an accepted connection, and leaks the socket if the
    server is closed in between.
    """
    for listening in server.sockets:
        asyncio.get_running_loop().remove_reader(listening.fileno())
    for _ in range(5):
        await asyncio.sleep(0)
    server.close()


_worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:])
_workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
_ports = list(filter(_is_client_port, range(LOWEST, HIGHEST + 1)))
_ports_per_worker = len(_ports) // _workers
_worker_ports = _ports[_worker * _ports_per_worker : (_worker + 1) * _ports_per_worker]
"""The ports reserved for this pytest-xdist worker. They are mostly consecutive, because some tests
need adjacent ports."""
_first = random.SystemRandom().randrange(len(_worker_ports))
"""A random starting offset, which makes collisions with other processes unlikely."""
_candidates = itertools.cycle([*_worker_ports[_first:], *_worker_ports[:_first]])
