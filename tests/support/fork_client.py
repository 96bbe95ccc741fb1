"""`python -IS fork_client.py ADDRESS -m MODULE ...`: runs a module through the fork server.

This script stands in for `python` in shell commands. The script passes its standard streams and
signals to the forked process, and exits with that process's status. The script imports almost
nothing, in order to start quickly.
"""

import _signal
import _socket
import os
import sys

SIGNALS = (_signal.SIGINT, _signal.SIGTERM, _signal.SIGHUP)


def main(address: str, *arguments: str) -> None:
    _signal.pthread_sigmask(_signal.SIG_BLOCK, SIGNALS)
    exit_code, exit_code_writer = os.pipe()
    variables = [f"{name}={value}" for name, value in os.environ.items()]
    request = "\0".join([os.getcwd(), str(len(arguments)), *arguments, *variables])
    files = b"".join(number.to_bytes(4, sys.byteorder) for number in (0, 1, 2, exit_code_writer))
    server = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    server.connect(f"\0{address}")
    rights = (_socket.SOL_SOCKET, _socket.SCM_RIGHTS, files)
    server.sendmsg([os.fsencode(request)], [rights])
    pid = int(server.recv(16))
    os.close(exit_code_writer)

    def forward_signal(number: int, _: object) -> None:
        try:  # noqa: SIM105 - importing contextlib would dominate the startup time.
            os.kill(pid, number)
        except ProcessLookupError:
            pass  # The process has already exited.

    for number in SIGNALS:
        _signal.signal(number, forward_signal)
    _signal.pthread_sigmask(_signal.SIG_UNBLOCK, SIGNALS)
    code = int(os.read(exit_code, 16))
    if code < 0:
        _signal.signal(-code, _signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


if __name__ == "__main__":
    main(*sys.argv[1:])
