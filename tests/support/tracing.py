"""An in-process cluster that records OpenTelemetry spans in memory.

The driver uses the global tracer provider, which can be set only once per process. Each node has
its own provider. All providers send their spans to the same exporter.
"""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import cache
from pathlib import Path

from grpc_health.v1 import health
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from raftsql.auth.secret import new_secret
from raftsql.cluster.bootstrap import Bootstrap
from raftsql.net.dialer import Dialer
from raftsql.server import tracing
from raftsql.server.node import NodeServer, Tls
from raftsql.server.settings import ServeSettings
from raftsql.storage.files import Files
from tests.support.nodes import NO_ELECTIONS
from tests.support.ports import free_port
from tests.support.server import parse_settings
from tests.support.waiting import until


def provider(spans: InMemorySpanExporter) -> TracerProvider:
    tracer_provider = TracerProvider(shutdown_on_exit=False)
    tracer_provider.add_span_processor(SimpleSpanProcessor(spans))
    return tracer_provider


@cache
def _global_exporter() -> InMemorySpanExporter:
    spans = InMemorySpanExporter()
    trace.set_tracer_provider(provider(spans))
    return spans


def application_spans() -> InMemorySpanExporter:
    """Return the exporter of the global tracer provider, after clearing its spans."""
    spans = _global_exporter()
    spans.clear()
    return spans


@asynccontextmanager
async def cluster(
    directory: Path, spans: InMemorySpanExporter | None, count: int = 3
) -> AsyncIterator[list[NodeServer]]:
    """Start `count` nodes, with the first as the leader. If `spans` is None, tracing is off."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(count)]
    tls = Tls(Dialer(new_secret()))
    async with AsyncExitStack() as stack:
        servers = []
        for number, address in enumerate(addresses, 1):
            join = [] if number == 1 else ["--join", addresses[0]]
            settings = parse_settings(
                "--data-dir",
                str(directory / f"node{number}"),
                "--listen",
                address,
                *join,
                *NO_ELECTIONS,
            )
            servers.append(await stack.enter_async_context(_node(settings, spans, tls)))
        await until(lambda: _is_ready(servers))
        yield servers


@asynccontextmanager
async def _node(
    settings: ServeSettings, spans: InMemorySpanExporter | None, tls: Tls
) -> AsyncIterator[NodeServer]:
    bootstrap = Bootstrap(settings, Files(), "same", tls.dialer)
    server = NodeServer(settings, bootstrap, tls)
    if spans is not None:
        server.clients.tracing = tracing.create_tracing(
            provider(spans), lambda: server.bootstrap.me.node
        )
    await server.listen(health.aio.HealthServicer())
    try:
        server.start(await server.bootstrap.data_dir())
        yield server
    finally:
        await server.stop_listening(0.5)
        await server.close()


def _is_ready(servers: list[NodeServer]) -> bool:
    databases = [server.database for server in servers if server.database is not None]
    voters = [len(database.group.membership.voters) for database in databases]
    applied_indexes = {database.log.applied.index for database in databases}
    return (
        databases[0].group.leads
        and voters == [len(servers)] * len(servers)
        and len(applied_indexes) == 1
    )


def url(*servers: NodeServer) -> str:
    return f"raftsql://{','.join(server.settings.advertise for server in servers)}/?tracing=on"


def span_names(spans: list[ReadableSpan]) -> list[str]:
    """Return the names of the spans, ordered by start time."""
    ordered = sorted(spans, key=lambda span: (span.start_time or 0, -(span.end_time or 0)))
    return [span.name for span in ordered]
