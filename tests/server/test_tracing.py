"""Span export, configured by the standard OpenTelemetry environment variables."""

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent import futures
from pathlib import Path
from typing import Any

import grpc
import pytest
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as wire
from opentelemetry.proto.collector.trace.v1.trace_service_pb2_grpc import (
    TraceServiceServicer,
    add_TraceServiceServicer_to_server,
)
from opentelemetry.sdk.trace import TracerProvider

from raftsql.server.settings import SettingsError
from raftsql.server.tracing import close, create_provider
from raftsql_common import frames
from raftsql_common.stored_types import Statement
from tests.support.nodes import Cluster, send_request
from tests.support.waiting import wait_until

NO_EXPORTER = {"OTEL_TRACES_EXPORTER": "none"}


def test_rejects_unknown_exporter_and_protocol() -> None:
    with pytest.raises(SettingsError, match=r"OTEL_TRACES_EXPORTER: 'smoke-signals'.*pip install"):
        create_provider("127.0.0.1:1", {"OTEL_TRACES_EXPORTER": "smoke-signals"})
    with pytest.raises(SettingsError, match="expected grpc or http/protobuf"):
        create_provider("127.0.0.1:1", {"OTEL_EXPORTER_OTLP_PROTOCOL": "morse"})


@pytest.mark.parametrize("protocol", ["grpc", "http/protobuf"])
def test_supports_both_otlp_protocols(protocol: str) -> None:
    instance = create_provider("127.0.0.1:1", {"OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": protocol})
    close(instance)


def test_environment_overrides_default_resource_attributes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    attributes = create_provider("10.0.0.1:4001", NO_EXPORTER).resource.attributes
    assert attributes["service.name"] == "raftsql"
    assert attributes["service.instance.id"] == "10.0.0.1:4001"
    monkeypatch.setenv("OTEL_SERVICE_NAME", "orders")
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "service.instance.id=blue,site=north")
    attributes = create_provider("10.0.0.1:4001", NO_EXPORTER).resource.attributes
    values = (attributes["service.name"], attributes["service.instance.id"], attributes["site"])
    assert values == ("orders", "blue", "north")


@pytest.mark.slow
def test_hung_collector_does_not_block_shutdown() -> None:
    hangs = threading.Event()

    class Hanging(TracerProvider):
        def shutdown(self) -> None:
            hangs.wait(60)

    close(Hanging(shutdown_on_exit=False))
    hangs.set()


@pytest.mark.e2e
def test_missing_package_error_names_the_extra(tmp_path: Path) -> None:
    serve = ["serve", "--tracing", "--data-dir", str(tmp_path / "data")]
    program = (
        "import sys; sys.modules['opentelemetry'] = None\n"
        f"from raftsql.cli.main import main; sys.exit(main({serve!r}))"
    )
    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 2
    assert "pip install 'raftsql[opentelemetry]'" in result.stderr
    assert "Traceback" not in result.stderr


class Collector(TraceServiceServicer):
    """An OTLP collector that records the spans it receives."""

    def __init__(self) -> None:
        self.spans: list[Any] = []

    def Export(self, request: Any, context: Any) -> wire.ExportTraceServiceResponse:
        for resource in request.resource_spans:
            for scope in resource.scope_spans:
                self.spans += scope.spans
        return wire.ExportTraceServiceResponse()


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[Collector]:
    server = grpc.server(futures.ThreadPoolExecutor(2))
    port = server.add_insecure_port("127.0.0.1:0")
    instance = Collector()
    add_TraceServiceServicer_to_server(instance, server)
    server.start()
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{port}")
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
    assert "OTEL_TRACES_EXPORTER" not in os.environ
    yield instance
    server.stop(None)


@pytest.mark.e2e
def test_node_exports_spans_to_collector(cluster: Cluster, collector: Collector) -> None:
    node = cluster.bootstrap("--tracing")
    body = frames.encode(Statement("CREATE TABLE t (x)"))
    send_request(node.address, frames.Run(1, 1, body, trace=f"00-{'ab' * 16}-{'cd' * 8}-01"))
    expected = {"raftsql write", "queue", "replicate", "apply"}
    wait_until(lambda: {span.name for span in collector.spans} >= expected, "the spans")
    assert {span.trace_id.hex() for span in collector.spans} == {"ab" * 16}
    assert node.stop() == 0
