"""Calls every gRPC method anonymously and as a user without permissions.

The methods come from the service descriptors, so a new method is tested automatically. Every method
must reject both callers, unless the method is listed in PUBLIC_METHODS or USER_METHODS.
"""

from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor
from grpc_health.v1 import health_pb2

from raftsql_proto import admin_pb2, database_pb2, peers_pb2, users_pb2
from raftsql_proto.admin_pb2_grpc import AdminStub
from raftsql_proto.users_pb2_grpc import UsersStub
from tests.support import nodes
from tests.support.secure_cluster import OFFSET, Secured

pytestmark = pytest.mark.e2e

MODULES = (admin_pb2, database_pb2, peers_pb2, users_pb2, health_pb2)
METHODS = [
    method
    for module in MODULES
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]
PUBLIC_METHODS = {
    "grpc.health.v1.Health.Check", "grpc.health.v1.Health.Watch", "grpc.health.v1.Health.List",
    "raftsql.v1.Users.Challenge",
}  # fmt: skip
"""Methods for health checks and logins, which need no authentication."""
PEERS_SERVICE = "raftsql.v1.Peers"
USER_METHODS = {
    "raftsql.v1.Admin.Status",
    "raftsql.v1.Users.Login",
}
"""Methods that a user without permissions may call."""
SQL_METHODS = {"raftsql.v1.Database.Execute", "raftsql.v1.Database.Query"}


def requests_of(method: MethodDescriptor) -> Any:
    """Return a request for `method`.

    Where possible, the request would change the cluster if it were accepted.
    """
    kind = message_factory.GetMessageClass(method.input_type)
    match method.full_name:
        case "raftsql.v1.Database.Execute":
            return kind(sql="DELETE FROM orders")
        case "raftsql.v1.Database.Query":
            return kind(sql="SELECT * FROM secrets")
        case "raftsql.v1.Users.Change":
            return kind(user="eva", grant=users_pb2.GrantPermission(role="ROLE_ADMIN"))
        case "raftsql.v1.Users.Login":
            return kind(user="eva", proof=b"a guess")
        case "raftsql.v1.Admin.RemoveMember":
            return kind(node=1)
        case "raftsql.v1.Admin.Restore":
            return kind(data=b"SQLite format 3\0", last=True)
        case _:
            return kind()


def ask(channel: grpc.Channel, method: MethodDescriptor, metadata: Any = ()) -> Any:
    """Call a method and return its first response."""
    service = method.containing_service.full_name
    streams = (method.client_streaming, method.server_streaming)
    make: Any = {
        (False, False): channel.unary_unary,
        (False, True): channel.unary_stream,
        (True, False): channel.stream_unary,
        (True, True): channel.stream_stream,
    }[streams]
    response_type = message_factory.GetMessageClass(method.output_type)
    stub = make(
        f"/{service}/{method.name}",
        request_serializer=lambda request: request.SerializeToString(),
        response_deserializer=response_type.FromString,
    )
    request = requests_of(method)
    if method.client_streaming:
        request = iter([request])
    response = stub(request, metadata=metadata, timeout=20)
    return next(response) if method.server_streaming else response


def rejection_code(channel: grpc.Channel, method: MethodDescriptor, metadata: Any = ()) -> Any:
    """Make a call that must fail, and return its status code."""
    with pytest.raises(grpc.RpcError) as caught:
        ask(channel, method, metadata)
    error: Any = caught.value
    return error.code()


def state(secured: Secured) -> Any:
    """Return the cluster state that a call could have changed: the rows, the users and the
    members.
    """
    with secured.connect("root") as root:
        rows = [root.execute(f"SELECT * FROM {t}").fetchall() for t in ("orders", "secrets")]
    url = secured.url(secured.port, "root")
    users = nodes.call_admin(url, "List", users_pb2.ListRequest())
    members = [m["node_id"] for m in secured.nodes[0].status()["members"]]
    return rows, users, members


@pytest.fixture
def unchanged(secured: Secured) -> Iterator[None]:
    """Check that the test changes nothing in the cluster."""
    before = state(secured)
    yield
    assert state(secured) == before


def names(method: MethodDescriptor) -> str:
    return str(method.full_name)


def test_covers_all_services() -> None:
    services = {method.containing_service.full_name for method in METHODS}
    assert {"raftsql.v1.Admin", PEERS_SERVICE, "raftsql.v1.Users"} <= services
    assert len(METHODS) >= 24


@pytest.mark.usefixtures("unchanged")
def test_rejects_anonymous_calls(secured: Secured) -> None:
    with secured.channel() as channel:
        for method in METHODS:
            if method.full_name in PUBLIC_METHODS:
                continue
            is_peer_method = method.containing_service.full_name == PEERS_SERVICE
            expected = grpc.StatusCode.UNIMPLEMENTED if is_peer_method else None
            code = rejection_code(channel, method)
            assert code == (expected or grpc.StatusCode.UNAUTHENTICATED), method.full_name


@pytest.mark.usefixtures("unchanged")
def test_rejects_calls_from_user_without_permissions(secured: Secured) -> None:
    metadata = [("authorization", f"Bearer {secured.token('eva')}")]
    with secured.channel() as channel:
        for method in METHODS:
            name = method.full_name
            if name in PUBLIC_METHODS | USER_METHODS:
                continue
            code = rejection_code(channel, method, metadata)
            if method.containing_service.full_name == PEERS_SERVICE:
                assert code == grpc.StatusCode.UNIMPLEMENTED, name
            elif name in SQL_METHODS:
                assert code in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.INVALID_ARGUMENT)
            else:
                assert code == grpc.StatusCode.PERMISSION_DENIED, name


@pytest.mark.usefixtures("unchanged")
@pytest.mark.parametrize("token", ["", "rt1.", "rt1.AAAA.AAAA", "Bearer", "x" * 4000])
def test_rejects_forged_token(secured: Secured, token: str) -> None:
    for method in METHODS:
        if method.full_name.startswith("raftsql.v1.Admin"):
            with secured.channel() as channel:  # A connection may send only a few such tokens.
                code = rejection_code(channel, method, [("authorization", f"Bearer {token}")])
                assert code == grpc.StatusCode.UNAUTHENTICATED, method.full_name


@pytest.mark.usefixtures("unchanged")
@pytest.mark.parametrize("issuer", ["none", "client CA", "unknown CA"])
def test_peer_port_requires_peer_certificate(secured: Secured, issuer: str) -> None:
    certificate = {
        "none": lambda: None,
        "client CA": lambda: secured.clients.sign("client"),
        "unknown CA": lambda: secured.strangers.sign("stranger"),
    }[issuer]()
    with secured.channel(port=secured.port + OFFSET, certificate=certificate) as channel:
        for method in METHODS:
            assert rejection_code(channel, method) == grpc.StatusCode.UNAVAILABLE, method.full_name


@pytest.mark.usefixtures("unchanged")
def test_peer_certificate_alone_authorizes_no_call(secured: Secured) -> None:
    certificate = secured.peers.sign("peer-without-keys")
    with secured.channel(port=secured.port + OFFSET, certificate=certificate) as channel:
        for method in METHODS:
            is_served = method.containing_service.name in ("Admin", "Users", "Peers")
            if is_served and method.full_name not in PUBLIC_METHODS:
                code = rejection_code(channel, method)
                assert code == grpc.StatusCode.UNAUTHENTICATED, method.full_name


@pytest.mark.usefixtures("unchanged")
def test_survives_calls_that_are_canceled_immediately(secured: Secured) -> None:
    """The node keeps running when clients cancel calls before it can respond."""
    login = users_pb2.LoginRequest(user="someone", proof=b"a guess at it")
    pid = secured.nodes[0].status()["pid"]
    for _ in range(40):
        with secured.channel() as channel:
            users = UsersStub(channel)
            calls = [
                users.Login.future(login),
                users.Change.future(users_pb2.ChangeRequest(user="eva", remove=True)),
                AdminStub(channel).Backup(admin_pb2.BackupRequest()),
            ]
            for call in calls:
                call.cancel()
    assert secured.nodes[0].status()["pid"] == pid
