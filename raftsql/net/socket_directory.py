"""The private temporary directory for the Unix socket of a grpcio server.

The data directory can't hold the socket, because the path of a socket is limited to about 100
bytes. A process that is killed can't remove its directory. It therefore holds a lock on the
directory while it runs, and any node may remove a directory that is no longer locked.
"""

import fcntl
import os
import shutil
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

PREFIX: Final = "raftsql."
SOCKET: Final = "grpc"


class SocketDirectory:
    """A new directory, which is locked until `remove` is called or the process ends."""

    def __init__(self) -> None:
        """Create the directory. Raises OSError."""
        self.path = Path(tempfile.mkdtemp(prefix=PREFIX))
        self.socket = self.path / SOCKET
        """The path at which to bind the socket."""
        self._cleanup = ExitStack()
        self._cleanup.callback(os.close, descriptor := os.open(self.path, os.O_RDONLY))
        self._cleanup.callback(shutil.rmtree, self.path, ignore_errors=True)
        fcntl.flock(descriptor, fcntl.LOCK_EX)

    def remove(self) -> None:
        self._cleanup.close()


def remove_leaked_directories() -> None:
    """Remove this user's directories whose processes have ended."""
    # A directory gets its socket only after it has been locked.
    for socket in Path(tempfile.gettempdir()).glob(f"{PREFIX}*/{SOCKET}"):
        with suppress(OSError), ExitStack() as stack:
            descriptor = os.open(socket.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            stack.callback(os.close, descriptor)
            if os.fstat(descriptor).st_uid == os.geteuid() and socket.is_socket():
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(socket.parent)
