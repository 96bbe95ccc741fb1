"""`raftsql serve`: one node from its command line to its end, with signals, reload and systemd.

On SIGHUP a node reads its configuration again, applies what it can and names the rest; an unusable
configuration changes nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import resource
import signal
import socket
import sys
from collections.abc import Callable, Mapping
from functools import cache
from typing import TYPE_CHECKING, Final

from grpc_health.v1 import health, health_pb2

from raftsql.engine.errors import MachineStopped
from raftsql.engine.fingerprint import fingerprint
from raftsql.net.secret import NoSecret, read_secret
from raftsql.replica.stores import DatabaseBehind
from raftsql.server import logs, node, tracing
from raftsql.server.bootstrap import Bootstrap, CannotJoin
from raftsql.server.logs import ExitContext, exit_code, exit_message
from raftsql.server.node import NodeServer, tls_of
from raftsql.server.settings import BadSettings, Configuration, ServeSettings, taken_up
from raftsql.storage.datadir import is_data_dir
from raftsql.storage.errors import StorageError
from raftsql.storage.files import Files

if TYPE_CHECKING:
    from raftsql.server.metrics import Metrics
    from raftsql.server.web import Web

log = logging.getLogger("raftsql.server")

GRACE_SECONDS = 2.0
"""The time for clients to finish open work, and then for operators' calls."""

CANNOT_START = (CannotJoin, StorageError, MachineStopped, DatabaseBehind, OSError)


def run(configuration: Configuration, read: Callable[[], Configuration]) -> int:
    """Run the node until it is stopped; return the exit code. `read` reads the configuration
    again."""
    gc.freeze()
    gc.enable()
    settings = configuration.settings
    logs.configure(settings.log_level, settings.log_format, logs.LogContext)
    for doubt in configuration.doubts:
        log.warning("%s", doubt)
    _allow_files()
    try:
        return _run_loop(configuration, read)
    except (BadSettings, NoSecret) as error:
        print(f"raftsql serve: {error}", file=sys.stderr)
        return 2
    except CANNOT_START as error:
        return _ended(error, ExitContext(settings.data_dir))


def _allow_files() -> None:
    """Raise the limit of open files to the maximum, since each client has a connection. The default
    is often a thousand."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    # Some systems report a maximum that they refuse.
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def _run_loop(configuration: Configuration, read: Callable[[], Configuration]) -> int:
    try:
        import uvloop
    except ImportError:
        return asyncio.run(_serve(configuration, read))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as replica_loop:
        return replica_loop.run(_serve(configuration, read))


async def _serve(configuration: Configuration, read: Callable[[], Configuration]) -> int:
    settings, stop = configuration.settings, asyncio.Event()
    files = Files()
    is_new = not is_data_dir(settings.data_dir, files)
    tls = tls_of(settings, read_secret(settings.secret_file, is_new=is_new))
    bootstrap = Bootstrap(settings, files, fingerprint(), tls.dialer)
    host = NodeServer(settings, bootstrap, tls)
    spans = tracing.provider_of(settings.advertise) if settings.tracing else None
    if spans is not None:
        host.clients.tracing = tracing.tracing_of(spans, lambda: bootstrap.me.node)

    def apply(changed: ServeSettings) -> None:
        logs.configure(changed.log_level, changed.log_format, host.where)
        host.reconfigure(changed)
        tls.refresh()

    @cache
    def metrics() -> Metrics:
        # Imported when first needed, with Prometheus' library.
        from raftsql.server.metrics import Metrics

        return Metrics(host)

    host.admin.metrics = lambda: metrics().text()
    supervisor = Supervisor(os.environ)
    apply(settings)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    loop.add_signal_handler(signal.SIGHUP, Reloading(settings, read, apply).reload)
    vitals = health.aio.HealthServicer()
    await vitals.set("", health_pb2.HealthCheckResponse.NOT_SERVING)
    servers = node.servers(host, vitals, tls)
    web = _web(host, metrics, settings.http)
    for server in servers:
        await server.start()
    supervisor.tell("READY=1", f"MAINPID={os.getpid()}")
    supervisor.keep_telling()
    try:
        datadir = await _first_of(bootstrap.place(), stop)
        if datadir is None:
            return 0
        try:
            replica_loop = host.start(datadir, files)
        except CANNOT_START as error:
            return _ended(error, host.exit_context())
        gc.freeze()  # Objects that live as long as the process are left out of later collections.
        log.info(
            "node %d serves on %s, in %s", bootstrap.me.node, settings.listen, settings.data_dir
        )
        for service in ("", *node.SERVICES):
            await vitals.set(service, health_pb2.HealthCheckResponse.SERVING)
        await _first_of(replica_loop.stopped.wait(), stop)
        supervisor.tell("STOPPING=1")
        await vitals.enter_graceful_shutdown()
        await host.transfer_leadership()
        if replica_loop.failure is None:
            return 0
        return _ended(replica_loop.failure, host.exit_context())
    finally:
        supervisor.close()
        await host.drain_clients(GRACE_SECONDS)
        await asyncio.gather(*(server.stop(GRACE_SECONDS) for server in servers))
        if web is not None:
            await web.close()
        await host.close()
        if spans is not None:
            tracing.close(spans)


def _ended(failure: BaseException, place: ExitContext) -> int:
    """Print the reason and what to do about it; return the exit code."""
    print(f"raftsql serve: {exit_message(failure, place)}", file=sys.stderr)
    return exit_code(failure)


def _web(host: NodeServer, metrics: Callable[[], Metrics], address: str) -> Web | None:
    """Start the HTTP pages, if there are any; their library is only imported then."""
    if not address:
        return None
    from raftsql.server.web import Web

    web = Web(host, metrics(), address)
    web.start()
    log.info("metrics and health are served on http://%s", address)
    return web


async def _first_of(work, stop: asyncio.Event):  # type: ignore[no-untyped-def]
    """Return the result of the work, or None if the node is told to stop before."""
    task = asyncio.ensure_future(work)
    told = asyncio.ensure_future(stop.wait())
    try:
        await asyncio.wait({task, told}, return_when=asyncio.FIRST_COMPLETED)
        return task.result() if task.done() else None
    finally:
        for one in (task, told):
            one.cancel()
            with contextlib.suppress(asyncio.CancelledError, *CANNOT_START):
                await one


class Reloading:
    """The settings of a running node, which can be read again."""

    def __init__(
        self,
        settings: ServeSettings,
        read: Callable[[], Configuration],
        apply: Callable[[ServeSettings], None],
    ) -> None:
        """`read` decides the settings again, from the same flags and file; `apply` changes the
        node."""
        self.settings = settings
        self._read = read
        self._apply = apply

    def reload(self) -> None:
        try:
            found = self._read()
        except BadSettings as error:
            log.error("the settings stay as they are: %s", error)
            return
        for doubt in found.doubts:
            log.warning("%s", doubt)
        self.settings, changed, later = taken_up(self.settings, found.settings)
        self._apply(self.settings)
        log.info("the settings were read again; changed: %s", ", ".join(changed) or "nothing")
        if later:
            log.warning("changed too, but in force only after a restart: %s", ", ".join(later))


HEAR_SECONDS: Final = 0.05
"""The time for a message to systemd. If systemd is blocked, the event loop goes on."""


class Supervisor:
    """The connection to systemd, if it has started the process."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._address = environment.get("NOTIFY_SOCKET", "").replace("@", "\0", 1)
        self._alive_seconds = int(environment.get("WATCHDOG_USEC", "0") or 0) / 2e6
        self._timer: asyncio.TimerHandle | None = None

    def tell(self, *news: str) -> None:
        """Send a message; it may be lost."""
        if not self._address:
            return
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as speaking:
                speaking.settimeout(HEAR_SECONDS)
                speaking.connect(self._address)
                speaking.send("\n".join(news).encode())
        except OSError as error:
            log.warning("systemd can't be notified: %s", error)

    def keep_telling(self) -> None:
        """Report that the event loop runs, twice in each period of the watchdog."""
        if self._alive_seconds:
            self.tell("WATCHDOG=1")
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(self._alive_seconds, self.keep_telling)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
