"""A lack of descriptors or threads is not a disk failure: nothing was changed, and it may pass.

Most work just fails and is retried. The journal and the writer can't fail without stopping the
node, so they wait for a descriptor. To the cluster, that looks like a slow disk.
"""

import errno
import os
import time
from collections.abc import Callable
from typing import Final

MAX_WAIT_SECONDS: Final = 20.0
"""Maximum wait for a descriptor. Only a restart helps a process that has leaked all of them."""

RETRY_SECONDS: Final = 0.05

_NO_DESCRIPTOR: Final = (errno.EMFILE, errno.ENFILE)


def is_shortage(error: BaseException) -> bool:
    """Return whether an error means that no descriptor, thread or process was available."""
    return isinstance(error, OSError) and error.errno in (*_NO_DESCRIPTOR, errno.EAGAIN)


def with_descriptor[T](opener: Callable[..., T], *arguments: object) -> T:
    """Call a function that opens a file, and repeat the call while no descriptor is free."""
    for _ in range(round(MAX_WAIT_SECONDS / RETRY_SECONDS)):
        try:
            return opener(*arguments)
        except OSError as error:
            if error.errno not in _NO_DESCRIPTOR:
                raise
        time.sleep(RETRY_SECONDS)
    return opener(*arguments)


def check_descriptor() -> None:
    """Raise OSError if no descriptor is free."""
    os.close(os.open(os.devnull, os.O_RDONLY))
