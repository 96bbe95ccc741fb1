"""The state of a node, with and without a place in a cluster."""

from __future__ import annotations

import json
from pathlib import Path

from raftsql.net.admin_service import as_json, without_names
from raftsql.replica.scheduler import Hold
from raftsql.server.status import (
    STATEMENT_MAX,
    NodeStatus,
    holder_status,
    status_of,
)
from raftsql.sql.commands import Settings
from tests.replica.running import running


async def test_a_running_node_tells_what_scripts_rely_on(tmp_path: Path) -> None:
    async with running(tmp_path / "d") as node:
        await node.write("CREATE TABLE t (x)")
        found = json.loads(as_json(status_of(node.replica_loop, "n1:1")))
        assert (found["role"], found["node_id"], found["leader"]) == ("leader", 1, 1)
        assert found["term"] >= 1
        assert found["applied_index"] == node.replica_loop.node.log.last.index
        (member,) = found["members"]
        assert (member["address"], member["voter"], member["leader"]) == ("n1:1", True, True)
        assert found["failure"] is None


def test_a_node_without_a_place_has_the_same_fields_and_says_what_it_waits_for() -> None:
    found = json.loads(as_json(NodeStatus(address="n1:1", waits_for="waits for an answer")))
    assert set(found) == set(NodeStatus.__struct_fields__)
    assert (found["role"], found["term"], found["node_id"]) == ("learner", 0, None)
    assert (found["applied_index"], found["leader"], found["members"]) == (0, None, [])
    assert found["waits_for"] == "waits for an answer"


def test_users_are_not_told_who_has_the_writer_and_with_which_statement() -> None:
    held = {"transaction": 3, "user": "ann", "client": "home", "statement": "SELECT 1"}
    assert without_names({"term": 1, "writer_held_by": held}) == {
        "term": 1, "writer_held_by": {"transaction": 3},
    }  # fmt: skip
    assert without_names({"writer_held_by": None}) == {"writer_held_by": None}


async def test_a_statement_is_told_on_one_line_and_shortened(tmp_path: Path) -> None:
    async with running(tmp_path / "d") as node:
        text = "DELETE\n FROM \x1b[2J" + "x" * STATEMENT_MAX
        loop = node.replica_loop
        transaction = loop.replica.scheduler.begin(Settings(0), immediate=False, client="a program")
        transaction.statement = text
        hold = Hold(3, since_ms=loop.node.now - 1_234, waited_ms=999)
        told = holder_status(loop, (transaction, hold))
        assert told.client == "a program"
        assert told.statement.startswith("DELETE FROM ?[2Jxxx")
        assert len(told.statement) <= STATEMENT_MAX + 1
        assert (told.user, told.held_seconds) == (None, 1.2)
