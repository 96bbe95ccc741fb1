"""The network changes the database in a node's CONNECT request, which precedes TLS."""

import asyncio
from collections.abc import Iterator
from typing import Any, NamedTuple

import grpc
import pytest

from raftsql.auth.secret import read_secret
from raftsql.databases.tunnels import BY_ID, TunnelDialer
from raftsql.net.dialer import Dialer, SecretRejected
from raftsql_common import frames, routing
from raftsql_proto import admin_pb2, peers_pb2
from raftsql_proto.admin_pb2_grpc import AdminStub
from tests.databases.hosts import call
from tests.support.nodes import Cluster
from tests.support.waiting import WAIT_TIMEOUT_SECONDS

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


class Network(NamedTuple):
    """Dialers whose connections all arrive at the database `billing`."""

    address: str
    billing: Dialer
    rerouted: dict[str, Dialer]


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    directory = tmp_path_factory.mktemp("nodes")
    with Cluster(directory) as cluster:
        node = cluster.bootstrap("--secret-file", str(directory / "secret"))
        billing = call(node.url, "CreateDatabase", name="billing")["id"]
        main = Dialer(read_secret(str(directory / "secret"), is_new=False))
        rerouted = {name: TunnelDialer(main, "0123456789abcdef") for name in ("orders", "main")}
        rerouted["main"].secret, rerouted["main"].metadata = main.secret, main.metadata
        for dialer in rerouted.values():
            dialer._target = billing + BY_ID
        yield Network(node.address, TunnelDialer(main, billing), dict(rerouted))


async def greet(dialer: Dialer, address: str) -> Any:
    """Start forwarding as a follower does, and return the first frame of the response."""
    response = asyncio.get_running_loop().create_future()
    reader = frames.MessageReader(1 << 20)

    class Follower(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            self.transport = transport
            hello = frames.Hello(frames.PROTOCOL, token=dialer.secret.proof, forwarded=True, node=2)
            transport.write(frames.PREAMBLE + frames.encode_message([hello]))

        def data_received(self, data: bytes) -> None:
            reader.feed(data)
            if (message := reader.next_message()) is not None:
                response.set_result(frames.decode_server_frames(message)[0])
                self.transport.abort()

    await dialer.connect(address, Follower)
    return await asyncio.wait_for(response, WAIT_TIMEOUT_SECONDS)


@pytest.mark.parametrize("source", ["orders", "main"])
async def test_rejects_forwarded_writes(network: Network, source: str) -> None:
    assert isinstance(await greet(network.billing, network.address), frames.Welcome)
    assert not isinstance(await greet(network.rerouted[source], network.address), frames.Welcome)


@pytest.mark.parametrize("source", ["orders", "main"])
async def test_rejects_join(network: Network, source: str) -> None:
    request = network.address, "Join", peers_pb2.JoinRequest(), WAIT_TIMEOUT_SECONDS
    assert not (await network.billing.call(*request)).accepted
    with pytest.raises(SecretRejected):
        await network.rerouted[source].call(*request)


async def test_rejects_forwarded_call_of_anonymous_administrator(network: Network) -> None:
    async with network.rerouted["orders"].channel(network.address) as channel:
        unlock, request = AdminStub(channel).Unlock, admin_pb2.UnlockRequest()
        await unlock(request, metadata=[(routing.METADATA_KEY, "billing")])
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await unlock(request, metadata=[(routing.METADATA_KEY, "orders")])
    assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED
