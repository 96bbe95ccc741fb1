"""Makes Python on Linux resemble Python on Windows, if this directory is in PYTHONPATH."""

# These modules select their Unix implementation when they are imported.
import asyncio  # noqa: F401
import errno
import os
import select
import signal
import socket
import sys
import time
from functools import partial
from types import SimpleNamespace

socket.socketpair = partial(socket.socketpair, socket.AF_UNIX)  # Windows emulates it with TCP.
errno.WSABASEERR, socket.errorTab = 10_000, {}
for module, names in {
    os: "fork register_at_fork fdatasync posix_fallocate pread pwrite killpg getuid geteuid getgid"
    " chown fchown statvfs sysconf O_CLOEXEC O_DIRECTORY O_TMPFILE",
    select: "poll epoll POLLIN POLLOUT",
    signal: "SIGHUP SIGKILL SIGPIPE SIGALRM SIGWINCH alarm setitimer pthread_sigmask",
    socket: "AF_UNIX MSG_DONTWAIT send_fds recv_fds",
    time: "tzset clock_gettime clock_gettime_ns CLOCK_BOOTTIME CLOCK_MONOTONIC",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
for name in ("fcntl", "grp", "pty", "pwd", "readline", "resource", "termios", "tty", "uvloop"):
    sys.modules[name] = None  # Importing the module now raises ModuleNotFoundError.

# Other packages must keep seeing Linux, because they load binaries for it.
sys.platform = "win32"
from raftsql_common import platform  # noqa: E402

platform.sys = SimpleNamespace(platform="win32")
sys.platform = "linux"
