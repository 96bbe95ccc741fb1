"""Makes Python on Linux resemble Python on macOS, if this directory is in PYTHONPATH.

F_FULLFSYNC is emulated with fsync, and appends the process ID to the file in $FULL_SYNC_LOG.
"""

import errno
import fcntl
import os
import resource
import select
import socket
import sys
import threading  # noqa: F401 (imported before `sys.platform` changes)
import time

socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
for module, names in {
    os: "fdatasync posix_fallocate posix_fadvise copy_file_range splice O_TMPFILE O_DIRECT pipe2"
    " eventfd memfd_create pidfd_open sched_setaffinity getxattr setxattr RWF_NOWAIT",
    resource: "prlimit",
    select: "epoll",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK SO_PEERCRED",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
}.items():
    for name in names.split():
        vars(module).pop(name, None)

real_fcntl, real_setrlimit = fcntl.fcntl, resource.setrlimit
fcntl.F_FULLFSYNC = 51


def emulated_fcntl(descriptor, command, *arguments):
    if command != fcntl.F_FULLFSYNC:
        return real_fcntl(descriptor, command, *arguments)
    with open(os.environ["FULL_SYNC_LOG"], "a") as log:
        print(os.getpid(), file=log)
    return os.fsync(descriptor)


def emulated_setrlimit(kind, limits):
    if kind == resource.RLIMIT_DATA or limits[0] > 10_240:
        raise ValueError("current limit exceeds maximum limit")
    real_setrlimit(kind, limits)


def hide_proc(event, arguments):
    if event == "open" and str(arguments[0]).startswith("/proc/"):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", arguments[0])


fcntl.fcntl, resource.setrlimit = emulated_fcntl, emulated_setrlimit
real_setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
sys.addaudithook(hide_proc)

# Other packages must keep seeing Linux, because they load binaries for it.
sys.platform = "darwin"
import raftsql_common.platform  # noqa: E402

raftsql_common.platform._find_sync_file_range = lambda: None
raftsql_common.platform._find_read_without_waiting = lambda: None
sys.platform = "linux"
