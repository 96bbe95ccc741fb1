"""The status of a node before and after it joins a cluster, and its protobuf encoding."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftsql.api.redaction import redact_status
from raftsql.api.status import MAX_STATUS_CHARACTERS, NodeStatus, node_status
from raftsql.net.messages import to_message
from raftsql.raft.progress import StateProbe, StateReplicate, StateSnapshot
from raftsql.raft.ready import RoleName
from raftsql.replica.database import MemberStatus, WriteLockHolder
from raftsql.replica.write_queue.scheduled_transaction import Hold, LockMode
from raftsql_common.stored_types import Settings
from raftsql_proto import admin_pb2
from raftsql_shell.messages import to_dict
from tests.support.running_replica import running


def received(status: NodeStatus) -> dict[str, Any]:
    """Return `status` after a round trip through its protobuf encoding, as a client would receive
    it.
    """
    sent = to_message(admin_pb2.StatusResponse, status).SerializeToString()
    return to_dict(admin_pb2.StatusResponse.FromString(sent))


@pytest.mark.parametrize(
    ("struct", "message"),
    [
        (NodeStatus, admin_pb2.StatusResponse),
        (MemberStatus, admin_pb2.MemberStatus),
        (WriteLockHolder, admin_pb2.WriteLockHolder),
    ],
)
def test_struct_and_message_have_same_fields(struct: Any, message: Any) -> None:
    assert set(struct.__struct_fields__) == {field.name for field in message.DESCRIPTOR.fields}


@pytest.mark.parametrize("role", RoleName)
def test_status_survives_round_trip(role: RoleName) -> None:
    states = (None, StateProbe.name, StateReplicate.name, StateSnapshot.name)
    differences = [{"table": None, "nodes": [2]}, {"table": "", "nodes": [2, 3]}]
    status = NodeStatus(
        address="n1:1",
        role=str(role),
        applied_index=2**63 + 1,
        age_ms=0,
        members=[
            MemberStatus(2, "n2:1", True, -1, False, 0, state, None, "1", "f", 1)
            for state in states
        ],
        write_lock_holder=WriteLockHolder(3, None, "", 0.1, 2, 7.3, "DELETE FROM t"),
        statements={"writes": 3, "reads": 0, "write_buckets": [0, 3]},
        certificates_valid_until={"client": datetime(2051, 1, 2, 3, 4, 5, tzinfo=UTC)},
        archive={
            "destination": "/a", "index": 9, "base_index": None, "age_seconds": -1, "failure": None,
            "timeline": "0123456789ab",
        },
        last_verify={
            "index": 9, "equal": False, "complete": True, "differences": differences,
            "corrupted": [],
        },
    )  # fmt: skip
    assert received(status) == msgspec.to_builtins(status)
    assert msgspec.convert(received(status), NodeStatus) == status


def test_field_without_message_counterpart_is_an_error() -> None:
    with pytest.raises(KeyError, match="new_field"):
        received(NodeStatus(address="n1:1", archive={"new_field": None}))


def test_role_from_newer_release_is_unknown() -> None:
    assert to_dict(admin_pb2.StatusResponse(role=99))["role"] == "unknown"


async def test_running_node_reports_stable_fields(tmp_path: Path) -> None:
    async with running(tmp_path / "d") as node:
        await node.write("CREATE TABLE t (x)")
        status = received(node_status(node.database.status(), "n1:1"))
        assert (status["role"], status["node_id"], status["leader"]) == ("leader", 1, 1)
        assert status["term"] >= 1
        assert status["applied_index"] == node.replica_loop.node.log.last.index
        (member,) = status["members"]
        assert (member["address"], member["voter"], member["leader"]) == ("n1:1", True, True)
        assert status["failure"] is None


def test_node_without_cluster_reports_all_fields() -> None:
    status = received(NodeStatus(address="n1:1", waiting_for="a response"))
    assert set(status) == set(NodeStatus.__struct_fields__)
    assert (status["role"], status["term"], status["node_id"]) == ("learner", 0, None)
    assert (status["applied_index"], status["leader"], status["members"]) == (0, None, [])
    assert status["waiting_for"] == "a response"


def test_redacts_user_client_and_statement_of_lock_holder() -> None:
    holder = {"transaction": 3, "user": "ann", "client": "home", "statement": "SELECT 1"}
    assert redact_status({"term": 1, "write_lock_holder": holder}) == {
        "term": 1, "write_lock_holder": {"transaction": 3},
    }  # fmt: skip
    assert redact_status({"write_lock_holder": None}) == {"write_lock_holder": None}


async def test_lock_holder_statement_is_sanitized_and_shortened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path / "d") as node:
        text = "DELETE\n FROM \x1b[2J" + "x" * MAX_STATUS_CHARACTERS
        loop = node.replica_loop
        transaction = loop.replica.scheduler.begin(
            Settings(0), mode=LockMode.DEFERRED, client="app"
        )
        transaction.statement = text
        hold = Hold(since_ms=loop.node.now - 1_234, waited_ms=999)
        monkeypatch.setattr(type(loop.replica.scheduler), "holder", (transaction, hold))
        holder = node_status(node.database.status(), "n1:1").write_lock_holder
        monkeypatch.undo()
        assert holder is not None
        assert holder.client == "app"
        assert holder.statement.startswith("DELETE FROM ?[2Jxxx")
        assert len(holder.statement) <= MAX_STATUS_CHARACTERS + 1
        assert (holder.user, holder.held_seconds) == (None, 1.2)
