"""Tests of which callers may use each gRPC method, without a network."""

from pathlib import Path

import pytest
from grpc import StatusCode

from raftsql.auth.authenticator import AuthError
from raftsql.net.calls import CHANGE_USER, PEER_METHODS, STATUS, USER_METHODS, GrpcCall
from raftsql.net.listener import AcceptedConnection
from raftsql.sql.access import NO_USERS
from raftsql_proto import admin_pb2
from tests.auth.test_authenticator import LOCAL_PEER, AuthEnv, close_authenticators, env, token_of

__all__ = ["close_authenticators", "env"]

LOCAL = AcceptedConnection(LOCAL_PEER, is_local=True)
NODE = AcceptedConnection(LOCAL_PEER, is_local=True, is_node=True)
BACKUP = "/raftsql.v1.Admin/Backup"
ADMIN_METHODS = {
    f"/raftsql.v1.Admin/{name}"
    for name in admin_pb2.DESCRIPTOR.services_by_name["Admin"].methods_by_name
} - {STATUS}


async def rejection(
    env: AuthEnv, method: str, credentials: str = "", connection: AcceptedConnection = LOCAL
) -> StatusCode | None:
    try:
        with GrpcCall(env.authenticator, method, connection) as call:
            await call.authenticate(credentials)
            call.authorize()
    except AuthError as error:
        return error.status
    return None


@pytest.mark.parametrize("connection", [LOCAL, NODE], ids=["client", "forwarded"])
async def test_admin_methods_and_unknown_methods_require_an_administrator(
    env: AuthEnv, connection: AcceptedConnection
) -> None:
    for method in (*ADMIN_METHODS, "/raftsql.v1.Peers/Invented", "/another.Service/Call"):
        candidates = ("", env.authenticator.secret.proof, token_of(env, "ann"))
        assert [
            await rejection(env, method, credentials, connection) for credentials in candidates
        ] == [
            StatusCode.UNAUTHENTICATED,
            StatusCode.UNAUTHENTICATED,
            StatusCode.PERMISSION_DENIED,
        ]
        assert await rejection(env, method, token_of(env, "root"), connection) is None


async def test_peer_methods_require_a_certificate_and_the_secret(env: AuthEnv) -> None:
    proof, root = env.authenticator.secret.proof, token_of(env, "root")
    for method in PEER_METHODS:
        assert await rejection(env, method, proof, NODE) is None
        assert await rejection(env, method, proof, LOCAL) is StatusCode.UNAUTHENTICATED
        assert await rejection(env, method, root, NODE) is StatusCode.UNAUTHENTICATED


async def test_node_that_does_not_know_its_users_reports_only_its_status(tmp_path: Path) -> None:
    env = AuthEnv(tmp_path)
    env.authenticator.attach(lambda: NO_USERS, knows_users=lambda: False)
    for method in ADMIN_METHODS | USER_METHODS - {STATUS}:
        assert await rejection(env, method) is StatusCode.UNAVAILABLE
    assert await rejection(env, STATUS) is None
    env.authenticator.always_required = True
    assert await rejection(env, STATUS) is StatusCode.UNAVAILABLE


@pytest.mark.parametrize("method", [BACKUP, CHANGE_USER, STATUS])
async def test_first_user_ends_anonymous_calls(tmp_path: Path, method: str) -> None:
    env = AuthEnv(tmp_path)
    call = GrpcCall(env.authenticator, method, LOCAL)
    await call.authenticate("")
    call.authorize()
    env.with_users()
    with pytest.raises(AuthError):
        call.authorize()


async def test_no_client_creates_first_user_if_the_nodes_will(tmp_path: Path) -> None:
    env = AuthEnv(tmp_path)
    env.authenticator.always_required = True
    assert await rejection(env, CHANGE_USER) is None
    env.authenticator.expects_first_admin = True
    assert await rejection(env, CHANGE_USER) is StatusCode.UNAUTHENTICATED


async def test_audits_rejected_and_successful_admin_calls(env: AuthEnv) -> None:
    for credentials in ("", token_of(env, "ann"), token_of(env, "root")):
        await rejection(env, BACKUP, credentials)
    records = [(e["event"], e["user"], e["outcome"].partition(":")[0]) for e in env.lines()]
    assert records == [
        ("backup", "", "rejected"),
        ("backup", "ann", "rejected"),
        ("backup", "root", "done"),
    ]


async def test_limits_the_rate_and_size_of_audited_failures(env: AuthEnv) -> None:
    env.authenticator.audit.record("user", user="x" * 100_000, peer=LOCAL_PEER, outcome="aborted")
    for _ in range(999):
        await rejection(env, BACKUP)
    await rejection(env, BACKUP, token_of(env, "root"))
    *failures, success = env.lines()
    assert env.log.stat().st_size < 100_000
    assert (success["user"], success["omitted"]) == ("root", 1_000 - len(failures))
