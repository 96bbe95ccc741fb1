"""Users and permissions in the Database service, over TLS."""

import json
from collections.abc import Iterator

import grpc
import pytest

from raftsql_proto import users_pb2
from tests.api.grpc.client import Client, Failure, basic, failure
from tests.support.secure_cluster import PASSWORDS, Secured

pytestmark = pytest.mark.e2e

DENIED = Failure("PERMISSION_DENIED")


@pytest.fixture
def channel(secured: Secured) -> Iterator[grpc.Channel]:
    with secured.channel() as channel:
        yield channel


def client_of(channel: grpc.Channel, user: str) -> Client:
    return Client(channel, basic(user, PASSWORDS[user]))


@pytest.mark.parametrize("authorization", ["", basic("ann", "wrong"), "Bearer rt1.AAAA.AAAA"])
def test_requires_credentials(channel: grpc.Channel, authorization: str) -> None:
    client = Client(channel, authorization)
    assert failure(client.rows, "SELECT 1").status == "UNAUTHENTICATED"
    assert failure(client.execute, "DELETE FROM orders").status == "UNAUTHENTICATED"


def test_enforces_table_permissions(secured: Secured, channel: grpc.Channel) -> None:
    ann, eva = client_of(channel, "ann"), Client(channel, f"Bearer {secured.token('eva')}")
    assert ann.execute("UPDATE orders SET what = 'b' WHERE id = 1").rows_affected == 1
    assert ann.rows("SELECT price FROM prices") == [(7,)]
    assert failure(ann.execute, "DELETE FROM prices") == DENIED
    assert failure(ann.execute, "DELETE FROM prices", idempotency_key="denied") == DENIED
    assert failure(ann.batch, "DELETE FROM orders", "DELETE FROM prices") == DENIED
    assert failure(ann.rows, "SELECT * FROM secrets") == DENIED
    assert failure(ann.execute, "SELECT * FROM secrets") == DENIED
    assert eva.rows("SELECT 1") == [(1,)]
    assert failure(eva.rows, "SELECT * FROM orders") == DENIED
    assert failure(eva.execute, "DELETE FROM orders") == DENIED
    assert ann.rows("SELECT what FROM orders WHERE id = 1") == [("b",)]


def test_idempotency_keys_are_private_to_their_user(channel: grpc.Channel) -> None:
    insert = "INSERT INTO orders(what) VALUES ('keyed')"
    rowids = {
        client_of(channel, user).execute(insert, idempotency_key="shared").last_insert_rowid
        for user in ("ann", "root", "ann", "root")
    }
    assert len(rowids) == 2


def test_idempotency_key_returns_first_result_after_permission_is_revoked(
    secured: Secured, channel: grpc.Channel
) -> None:
    secured.change("max", add=users_pb2.AddUser(password="a password"))
    secured.change("max", grant=users_pb2.GrantPermission(role="ROLE_WRITE", table="orders"))
    client = Client(channel, basic("max", "a password"))
    insert = "INSERT INTO orders DEFAULT VALUES"
    first = client.batch(insert, idempotency_key="first")
    secured.change("max", revoke=users_pb2.RevokePermission(table="orders"))
    retry = client.batch(insert, idempotency_key="first")
    assert (retry.rows_affected, retry.last_insert_rowid) == (1, first.last_insert_rowid)
    assert failure(client.batch, insert, idempotency_key="second") == DENIED


def test_user_changes_take_effect_immediately(secured: Secured, channel: grpc.Channel) -> None:
    secured.change("bob", add=users_pb2.AddUser(password="first password", role="ROLE_WRITE"))
    bob, update = Client(channel, basic("bob", "first password")), "UPDATE prices SET price = 7"
    assert bob.batch(update).rows_affected == 1
    secured.change("bob", revoke=users_pb2.RevokePermission())
    assert failure(bob.execute, update) == failure(bob.batch, update) == DENIED
    secured.change("bob", password="second password")
    assert failure(bob.rows, "SELECT 1").status == "UNAUTHENTICATED"
    assert Client(channel, basic("bob", "second password")).rows("SELECT 1") == [(1,)]


def test_password_is_verified_once_for_many_calls(secured: Secured, channel: grpc.Channel) -> None:
    secured.change("cid", add=users_pb2.AddUser(password="cid's password", role="ROLE_READ"))
    cid = Client(channel, basic("cid", "cid's password"))
    for _ in range(5):
        assert cid.rows("SELECT price FROM prices") == [(7,)]
    events = [json.loads(line) for line in secured.audit().read_text().splitlines()]
    assert [event["event"] for event in events if event["user"] == "cid"] == ["login"]
