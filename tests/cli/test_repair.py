"""The confirmation and the reports of `raftsql repair --keep`, with a scripted cluster."""

import io
from typing import Any

import pytest

from raftsql.cli.main import main
from raftsql.net.messages import to_message
from raftsql_proto import admin_pb2
from raftsql_shell.messages import to_dict

CHOICE_INDEX = 50


class Cluster:
    """Replaces `AdminClient`. The nodes are in `before` until a choice is logged, then `after`."""

    database = "main"

    def __init__(self) -> None:
        self.before = ["healthy", "stuck", "stuck"]
        self.after = ["healthy"] * 3
        self.kept_index = CHOICE_INDEX
        self.leader: int | None = 1
        self.choices: list[int] = []

    def other_databases(self) -> list[str]:
        return []

    def repair(self, keep: int) -> int:
        self.choices.append(keep)
        return CHOICE_INDEX

    def inspect(self) -> Any:
        states, kept = (self.after, self.kept_index) if self.choices else (self.before, 0)
        common = {"applied_index": 9, "kept_index": kept, "reason": "it differs"}
        nodes = [common | {"node_id": n, "state": state} for n, state in enumerate(states, 1)]
        report = {"leader": self.leader, "nodes": nodes}
        return to_dict(to_message(admin_pb2.InspectResponse, report))


@pytest.fixture
def scripted(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster = Cluster()
    monkeypatch.setattr("raftsql.cli.repair.AdminClient", lambda _: cluster)
    return cluster


def answer(monkeypatch: pytest.MonkeyPatch, text: str, *, is_terminal: bool = True) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(text))
    monkeypatch.setattr("sys.stdin.isatty", lambda: is_terminal)


@pytest.mark.parametrize(
    ("text", "is_terminal", "choices"), [("y\n", True, [2]), ("\n", True, []), ("y\n", False, [])]
)
def test_prints_plan_and_needs_confirmation_on_terminal(
    text: str,
    is_terminal: bool,
    choices: list[int],
    scripted: Cluster,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    answer(monkeypatch, text, is_terminal=is_terminal)
    assert main(["repair", "--keep", "2"]) == (0 if choices else 1)
    assert scripted.choices == choices
    assert "a write that fails is discarded" in capsys.readouterr().err


def test_plan_warns_if_no_node_needs_repair(
    scripted: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    scripted.before = ["healthy"] * 3
    answer(monkeypatch, "n\n")
    assert main(["repair", "--keep", "2"]) == 1
    assert "warning: no node" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("node", "problem"), [(1, "unreachable"), (2, "is damaged"), (4, "no such node")]
)
def test_offers_no_plan_that_cannot_work(
    node: int,
    problem: str,
    scripted: Cluster,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    scripted.before = ["unreachable", "damaged", "stuck"]
    answer(monkeypatch, "y\n")
    assert main(["repair", "--keep", str(node)]) == 1
    assert problem in capsys.readouterr().err
    assert not scripted.choices


@pytest.mark.parametrize(
    ("states", "advice"),
    [
        (["damaged", "stuck", "unreachable", "healthy"], "node 2 or 4"),
        (["damaged", "damaged"], "restore a backup"),
        (["damaged", "unreachable"], "start the unreachable"),
    ],
)
@pytest.mark.parametrize("flags", [[], ["--keep", "1"]], ids=["report", "refusal"])
def test_names_nodes_that_can_be_kept(
    states: list[str],
    advice: str,
    flags: list[str],
    scripted: Cluster,
    capsys: pytest.CaptureFixture[str],
) -> None:
    scripted.before = states
    assert main(["repair", *flags]) == 1
    assert advice in "".join(capsys.readouterr())


@pytest.mark.parametrize("node", ["0", "x", "9" * 30])
def test_rejects_invalid_node_id(node: str, scripted: Cluster) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["repair", "--keep", node, "--yes"])
    assert not scripted.choices


def test_reports_that_later_choice_has_won(
    scripted: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    scripted.kept_index = CHOICE_INDEX + 1
    assert main(["repair", "--keep", "2", "--yes"]) == 1
    assert "a later choice" in capsys.readouterr().err


@pytest.mark.parametrize("state", ["unreachable", "damaged"])
def test_stops_waiting_if_the_only_copy_is_lost(
    state: str, scripted: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    scripted.after, scripted.kept_index = [state, "stuck", "stuck"], 0
    assert main(["repair", "--keep", "1", "--yes"]) == 1
    assert state in capsys.readouterr().err


@pytest.mark.timeout(5)
def test_stops_waiting_if_no_leader_can_announce_the_choice(
    scripted: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("raftsql.cli.repair.PROGRESS_SECONDS", -1)
    scripted.after = ["unreachable", "stuck", "stuck"]
    scripted.kept_index, scripted.leader = 0, None
    assert main(["repair", "--keep", "2", "--yes"]) == 1
    assert "run the command again" in capsys.readouterr().err
