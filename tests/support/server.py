"""Helpers that parse node settings and run a `NodeServer` in the test process."""

import argparse
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from raftsql.cluster.bootstrap import Bootstrap
from raftsql.cluster.handshake import PROTOCOL
from raftsql.replica.loop import ReplicaLoop
from raftsql.server.node import NodeServer, Tls
from raftsql.server.settings import (
    Configuration,
    ServeSettings,
    SettingsError,
    add_flags,
    resolve,
)
from raftsql.storage.files import Files
from raftsql_proto import peers_pb2 as wire
from tests.support.fake_nodes import DIALER
from tests.support.ports import free_port
from tests.support.waiting import until


def parse_configuration(*flags: str, **environment: str) -> Configuration:
    parser = argparse.ArgumentParser()
    add_flags(parser)
    return resolve(parser.parse_args(flags), environment)


def parse_settings(*flags: str, **environment: str) -> ServeSettings:
    return parse_configuration(*flags, **environment).settings


def settings_error(*flags: str, **environment: str) -> str:
    with pytest.raises(SettingsError) as caught:
        parse_settings(*flags, **environment)
    return str(caught.value)


def create_server(directory: Path, *flags: str) -> NodeServer:
    settings = parse_settings(
        "--data-dir", str(directory / "node"), "--listen", f"127.0.0.1:{free_port()}", *flags
    )
    return NodeServer(settings, Bootstrap(settings, Files(), "same", DIALER), Tls(DIALER))


def loop_of(server: NodeServer) -> ReplicaLoop:
    """Return the replica behind a server's `Database`, to inspect it or to inject a fault."""
    assert server.database is not None, "the server has not been started"
    return server.database._loop


@asynccontextmanager
async def running(directory: Path, *flags: str) -> AsyncIterator[NodeServer]:
    server = create_server(directory, *flags)
    server.start(await server.bootstrap.data_dir())
    try:
        await loop_of(server).log_compaction.compact()
        yield server
    finally:
        await server.close()


def join_request(*, learner: bool = True, priority: int = 0, **changes: Any) -> wire.JoinRequest:
    hello = {"identity": "new", "address": "127.0.0.1:9", "fingerprint": "same"} | changes
    hello = {"protocol": PROTOCOL, "max_cluster_version": 1} | hello
    return wire.JoinRequest(hello=wire.PeerHello(**hello), learner=learner, priority=priority)


async def wait_until_leader(server: NodeServer) -> None:
    replica = loop_of(server).replica
    await until(lambda: replica.is_confirmed_leader and server.authenticator.knows_users())
    await until(lambda: replica.node.log.applied == replica.node.log.last.index)
