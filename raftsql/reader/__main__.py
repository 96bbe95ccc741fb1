"""The fork server, which starts and kills a node's readers. See `replica/reads/fork_server.py`."""

from __future__ import annotations

import gc
import os
import signal
import socket
import sys
import traceback
from contextlib import suppress
from pathlib import Path

from raftsql.reader.process import serve
from raftsql.replica.reads.protocol import FORK_COMMAND


def main() -> None:
    """Run the fork server. Commands arrive on standard input."""
    database, commands = Path(sys.argv[1]), socket.socket(fileno=sys.stdin.fileno())
    readers: dict[int, int] = {}
    # systemd sends SIGTERM to all processes of a service, but the node lets reads finish first.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    gc.freeze()  # Otherwise a reader's garbage collector would copy the shared pages.
    try:
        while True:
            command, descriptors, _, _ = socket.recv_fds(commands, FORK_COMMAND.size, 3)
            if not command:
                break
            number, max_memory_bytes, reserve_bytes = FORK_COMMAND.unpack(command)
            if descriptors:
                with suppress(OSError):  # If the fork fails, the node sees the socket close.
                    if not (pid := os.fork()):
                        commands.close()
                        _run_reader(descriptors, database, max_memory_bytes, reserve_bytes)
                    readers[number] = pid
                for descriptor in descriptors:
                    os.close(descriptor)
            elif number in readers:
                _kill([readers.pop(number)])
    finally:
        _kill(list(readers.values()))
    os._exit(0)  # The node is waiting, and there is nothing to clean up.


def _run_reader(descriptors: list[int], path: Path, max_bytes: int, reserve_bytes: int) -> None:
    try:
        node, sockets, page = descriptors
        ends = socket.socket(fileno=node), socket.socket(fileno=sockets)
        serve(*ends, page, path, max_bytes, reserve_bytes)
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(0)


def _kill(pids: list[int]) -> None:
    """Kill and reap readers. No other code reaps them, so the PIDs cannot have been reused."""
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    for pid in pids:
        os.waitpid(pid, 0)


if __name__ == "__main__":
    main()
