"""Tests of user management on a real single-node replica."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftsql.api.console.admin_calls import LocalContext
from raftsql.api.grpc import users_service
from raftsql.api.grpc.users_service import UsersService, unknown_table_error
from raftsql.auth.authenticator import Audit, Authenticator, CallRejected, decode_verifier
from raftsql.auth.secret import ClusterSecret, WrongSecret, new_secret
from raftsql.engine.files.snapshot import Disk, open_immutable
from raftsql.net.calls import CHANGE_USER, GrpcCall
from raftsql.net.listener import AcceptedConnection
from raftsql.replica.interface.proposals import FutureReply
from raftsql.replica.write_queue.scheduled_transaction import LockMode, TransactionRequest
from raftsql.sql.access import Change, Grant, RemoveUser, Role
from raftsql.sql.commands import CommandKind, encode, of_user
from raftsql.util.clock import until
from raftsql_common.stored_types import Done, ErrorCode, Failed, Settings, Statement
from raftsql_proto.users_pb2 import (
    AddUser,
    ChangeRequest,
    GrantPermission,
    ListRequest,
    RevokePermission,
)
from raftsql_shell.messages import to_dict
from tests.support.fake_nodes import DIALER
from tests.support.running_replica import RunningReplica, running
from tests.support.snapshots import take_backup

pytestmark = pytest.mark.slow

PASSWORD = "a word of some length"
ADMIN = AddUser(password=PASSWORD, role="ROLE_ADMIN")

LOCAL = AcceptedConnection("ipv4:127.0.0.1:5", is_local=True)
REMOTE = AcceptedConnection("ipv4:10.0.0.7:5")
FORWARDED = AcceptedConnection("ipv4:127.0.0.1:5", is_local=True, is_node=True)
CONTEXT: Any = LocalContext()


class UsersNode:
    """A single-node cluster with an authenticator and a Users service."""

    def __init__(self, solo: RunningReplica) -> None:
        self.solo = solo
        self.authenticator = Authenticator(Audit())
        self.authenticator.attach(lambda: self.solo.replica_loop.machine.access)
        self.users = UsersService(self.authenticator)

    async def change(
        self, connection: AcceptedConnection = LOCAL, by: str = "root", **fields: Any
    ) -> Any:
        """Call `Change` as the user named `by`, or anonymously if that user doesn't exist."""
        request, user = ChangeRequest(**fields), self.authenticator.access().users.get(by)
        with GrpcCall(self.authenticator, CHANGE_USER, connection) as call:
            await call.authenticate(self.authenticator.token_of(user) if user else "")
            call.received(request)
            return await self.users.Change(request, CONTEXT)

    async def propose(self, change: Change, by: int) -> Any:
        settings = of_user(Settings.FOREIGN_KEYS, by)
        return (await self.solo.propose(CommandKind.ACCESS, encode(change), settings=settings))[1]

    async def sql(self, sql: str, by: int) -> Any:
        return await self.solo.sql(sql, settings=of_user(Settings.FOREIGN_KEYS, by))


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[UsersNode]:
    async with running(tmp_path / "data", maintenance=False) as solo:
        node = UsersNode(solo)
        node.users.attach(node.solo.database, DIALER, "127.0.0.1:1")
        yield node
        node.authenticator.close()


async def add_users(node: UsersNode) -> None:
    await node.solo.sql("CREATE TABLE mine(a)")
    await node.solo.sql("CREATE TABLE others(a)")
    await node.change(user="root", add=AddUser(password=PASSWORD, role="ROLE_ADMIN"))
    await node.change(user="ann", add=AddUser(password=PASSWORD))
    await node.propose(Grant("ann", Role.WRITE, "mine"), 1)


async def test_first_user_enables_authentication(node: UsersNode) -> None:
    assert not node.authenticator.is_required
    await node.change(user="root", add=AddUser(password=PASSWORD, role="ROLE_ADMIN"))
    assert node.authenticator.is_required
    with pytest.raises(CallRejected) as raised:
        await node.change(by="", user="eve", add=AddUser(password=PASSWORD, role="ROLE_ADMIN"))
    assert raised.value.status is grpc.StatusCode.UNAUTHENTICATED


@pytest.mark.parametrize(
    ("always_required", "connection", "status"),
    [
        (False, REMOTE, grpc.StatusCode.PERMISSION_DENIED),
        (True, REMOTE, grpc.StatusCode.UNAUTHENTICATED),
        (True, FORWARDED, grpc.StatusCode.UNAUTHENTICATED),
    ],
)
async def test_only_a_local_client_creates_the_first_user(
    node: UsersNode, always_required: bool, connection: AcceptedConnection, status: grpc.StatusCode
) -> None:
    node.authenticator.always_required = always_required
    with pytest.raises(CallRejected) as raised:
        await node.change(connection, user="root", add=ADMIN)
    assert raised.value.status is status
    await node.change(LOCAL, user="root", add=ADMIN)
    assert list(node.authenticator.access().users) == ["root"]


@pytest.mark.parametrize(
    ("by", "status"),
    [("", grpc.StatusCode.UNAUTHENTICATED), ("ann", grpc.StatusCode.PERMISSION_DENIED)],
)
async def test_leader_authorizes_a_forwarded_change(
    node: UsersNode, by: str, status: grpc.StatusCode
) -> None:
    await add_users(node)
    with pytest.raises(CallRejected) as raised:
        await node.change(FORWARDED, by, user="eve", add=ADMIN)
    assert raised.value.status is status
    await node.change(FORWARDED, "root", user="eve", add=ADMIN)


def contents(directory: Path) -> list[bytes]:
    return [path.read_bytes() for path in directory.rglob("*") if path.is_file()]


async def test_passwords_are_not_stored_in_any_file(node: UsersNode, tmp_path: Path) -> None:
    await add_users(node)
    await node.change(user="ann", password="another word of hers")
    files = contents(tmp_path)
    assert len(files) > 2
    for password in (PASSWORD.encode(), b"another word"):
        assert not any(password in content for content in files)


async def test_list_returns_permissions_without_secrets(node: UsersNode) -> None:
    await add_users(node)
    reply = await node.users.List(ListRequest(), CONTEXT)
    assert to_dict(reply)["users"] == [
        {"user": "ann", "role": "none", "tables": {"mine": "write"}},
        {"user": "root", "role": "admin", "tables": {}},
    ]


@pytest.mark.parametrize(
    "change",
    [
        {"grant": GrantPermission()},
        {"grant": {"role": 9}},
        {"add": {"password": PASSWORD, "role": 9}},
    ],
)
async def test_rejects_invalid_role(node: UsersNode, change: dict[str, Any]) -> None:
    await add_users(node)
    with pytest.raises(CallRejected) as raised:
        await node.change(user="ann", **change)
    assert raised.value.status is grpc.StatusCode.INVALID_ARGUMENT


async def rejection(node: UsersNode, **fields: Any) -> str:
    with pytest.raises(CallRejected) as raised:
        await node.change(**fields)
    return str(raised.value)


async def test_rejects_grant_on_unknown_table_with_suggestion(
    node: UsersNode,
) -> None:
    await add_users(node)
    await node.sql("CREATE VIEW shown AS SELECT a FROM others", 1)
    grant = GrantPermission(role="ROLE_READ", table="Otherz")
    assert await rejection(node, user="ann", grant=grant) == (
        "no such table: Otherz; did you mean others?"
    )
    for table in ("OTHERS", "shown"):
        await node.change(user="ann", grant=GrantPermission(role="ROLE_READ", table=table))
    tables = {"mine": Role.WRITE, "others": Role.READ, "shown": Role.READ}
    assert node.authenticator.access().users["ann"].tables == tables


async def test_revoke_rejects_mistyped_table_but_accepts_dropped_table(node: UsersNode) -> None:
    await add_users(node)
    error = await rejection(node, user="ann", revoke=RevokePermission(table="mien"))
    assert error == "no such table: mien; did you mean mine?"
    await node.sql("DROP TABLE mine", 1)
    await node.change(user="ann", revoke=RevokePermission(table="Mine"))
    assert node.authenticator.access().users["ann"].tables == {}


async def test_stores_password_verifiers_only_encrypted(node: UsersNode, tmp_path: Path) -> None:
    """Neither the database nor the log contains anything that allows an offline guessing attack."""
    await add_users(node)
    user = node.authenticator.access().users["root"]
    verifier = decode_verifier(node.authenticator.secret.decrypt(user.secret, user.name))
    assert verifier.matches(PASSWORD)
    files = contents(tmp_path)
    assert any(user.secret in content for content in files)
    for part in (verifier.salt, verifier.stored_key, verifier.server_key):
        assert not any(part in content for content in files)
    with pytest.raises(WrongSecret):
        new_secret().decrypt(user.secret, user.name)


@pytest.mark.parametrize(
    "sql",
    [
        "INSERT INTO others VALUES (1)",
        "INSERT INTO mine SELECT a FROM others",
        "DELETE FROM others",
        "CREATE TABLE x(a)",
        "DROP TABLE mine",
        "VACUUM",
    ],
)
async def test_state_machine_enforces_permissions(node: UsersNode, sql: str) -> None:
    """The state machine rejects writes by unauthorized, anonymous and nonexistent users."""
    await add_users(node)
    await node.sql("INSERT INTO others VALUES ('kept')", 1)
    for by in (2, 0, 77):
        result = await node.sql(sql, by)
        assert isinstance(result, Failed)
        assert result.error_code is ErrorCode.PERMISSION_DENIED, result
    assert isinstance(await node.sql("INSERT INTO mine VALUES (1)", 2), Done)


async def test_permissions_apply_in_log_order(node: UsersNode) -> None:
    await add_users(node)
    text = "INSERT INTO mine VALUES (1)"
    for _ in range(3):
        assert isinstance(await node.sql(text, 2), Done)
    await node.propose(RemoveUser("ann"), 1)
    assert isinstance(await node.sql(text, 2), Failed)
    assert isinstance(await node.sql(text, 1), Done)


async def test_batched_writes_are_authorized_per_user(node: UsersNode) -> None:
    await add_users(node)
    text = "INSERT INTO others VALUES (1)"
    for _ in range(2):
        order = [1, 1, 1, 2, 1, 1, 2, 2, 1]
        results = await asyncio.gather(*(node.sql(text, by) for by in order))
        assert [isinstance(result, Done) for result in results] == [by == 1 for by in order]


async def test_users_survive_restart_and_are_excluded_from_backup(tmp_path: Path) -> None:
    async with running(tmp_path / "data", maintenance=False) as solo:
        node = UsersNode(solo)
        node.users.attach(node.solo.database, DIALER, "127.0.0.1:1")
        await add_users(node)
        before = node.authenticator.access()
        database = node.solo.replica_loop.stores.database
        take_backup(database, tmp_path / "copy.db", Disk())
        node.authenticator.close()
    async with running(tmp_path / "data", maintenance=False) as solo:
        restarted = UsersNode(solo)
        assert restarted.authenticator.access() == before
        assert isinstance(await restarted.sql("INSERT INTO others VALUES (1)", 2), Failed)
        restarted.authenticator.close()
    connection = open_immutable(tmp_path / "copy.db")
    tables = connection.execute("SELECT name FROM sqlite_schema").fetchall()
    connection.close()
    assert sorted(tables) == [("mine",), ("others",)]


async def test_open_transaction_does_not_block_first_user(
    node: UsersNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(users_service, "ABORT_AFTER_SECONDS", 0.05)
    monkeypatch.setattr(users_service, "CHANGE_SECONDS", 2.0)
    writer, reply = node.solo.replica_loop.replica.scheduler, FutureReply()
    transaction = writer.begin(Settings.FOREIGN_KEYS, mode=LockMode.IMMEDIATE)
    transaction.execute(TransactionRequest([Statement("CREATE TABLE mine(a)")], reply), None)
    await reply.future
    await node.change(user="root", add=AddUser(password=PASSWORD, role="ROLE_ADMIN"))
    assert node.authenticator.is_required


async def test_own_password_change_waits_for_open_transaction(
    node: UsersNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await add_users(node)
    monkeypatch.setattr(users_service, "ABORT_AFTER_SECONDS", 0)
    replica, reply = node.solo.replica_loop.replica, FutureReply()
    transaction = replica.scheduler.begin(
        of_user(Settings.FOREIGN_KEYS, 1), mode=LockMode.IMMEDIATE
    )
    transaction.execute(TransactionRequest([Statement("DELETE FROM mine")], reply), None)
    node.solo.replica_loop.wake()
    await reply.future
    change = asyncio.create_task(node.change(by="ann", user="ann", password=PASSWORD + "!"))
    assert await until(lambda: bool(replica.writes.queued) or change.done(), 60)
    await asyncio.sleep(0.01)  # A timer for the rollback would fire before this one.
    assert not transaction.has_ended
    assert replica.scheduler.blocked_writers == 0
    transaction.rollback()
    node.solo.replica_loop.wake()
    await change


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("ORDERS", None),
        ("Sold", None),
        ("odrers", "no such table: odrers; did you mean Orders?"),
        ("sqlite_raftsql_position", "no such table: sqlite_raftsql_position"),
        ("by_what", "no such table: by_what"),
        ("it's", "no such table: it's"),
    ],
)
async def test_accepts_only_names_of_tables_and_views(
    tmp_path: Path, name: str, error: str | None
) -> None:
    async with running(tmp_path / "node", maintenance=False) as solo:
        for sql in (
            "CREATE TABLE Orders(what)",
            "CREATE VIEW sold AS SELECT what FROM Orders",
            "CREATE INDEX by_what ON Orders(what)",
        ):
            await solo.sql(sql)
        assert await unknown_table_error(solo.database, name, 10.0) == error


async def test_logs_password_that_no_secret_can_decrypt(
    node: UsersNode, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await node.change(user="root", add=ADMIN)
    monkeypatch.setattr(users_service, "REENCRYPT_POLL_SECONDS", 0.01)
    node.authenticator.secret = ClusterSecret("n" * 64, "o" * 64)
    task = asyncio.create_task(node.users.reencrypt_passwords())
    try:
        assert await until(lambda: any(r.levelname == "ERROR" for r in caplog.records), 10)
    finally:
        task.cancel()
    assert "'root'" in caplog.text
