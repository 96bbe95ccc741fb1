"""The confirmation that `raftsql remove` and `.remove` require, against a fake cluster."""

from collections.abc import Callable, Iterator
from io import StringIO

import pytest

from raftsql.cli.main import main
from raftsql_shell.members import tolerance_warning
from tests.shell.conftest import CapturingShell
from tests.shell.fake import ShellServer

Remove = Callable[..., str]


class Keyboard(StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture(params=["command", "shell"])
def remove(
    request: pytest.FixtureRequest,
    cluster: ShellServer,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> Iterator[Remove]:
    """Yield a function that removes a node, and returns everything that was printed.

    `answer` is what the user types. Without it, the input is a pipe that contains "y".
    """
    shell = CapturingShell(cluster.url)

    def run(arguments: str, *, answer: str | None = None) -> str:
        monkeypatch.setattr("sys.stdin", StringIO("y\n") if answer is None else Keyboard(answer))
        if request.param == "shell":
            shell.interactive = answer is not None
            return shell.type(f".remove {arguments}\n") + capsys.readouterr().err
        code = main(["remove", *arguments.split(), "--url", cluster.url])
        assert code == (0 if cluster.removed else 1)
        return "".join(capsys.readouterr())

    yield run
    shell.client.connection.close()


def test_script_must_pass_yes(cluster: ShellServer, remove: Remove) -> None:
    (error,) = remove("3").splitlines()
    assert "--yes" in error
    assert cluster.removed == set()
    assert "no fault tolerance" in remove("3 --yes")
    assert cluster.removed == {3}


@pytest.mark.parametrize("answer", ["n\n", "\n", ""])
def test_warns_and_keeps_node_unless_user_agrees(
    cluster: ShellServer, remove: Remove, answer: str
) -> None:
    output = remove("3", answer=answer)
    assert "2 voters and no fault tolerance" in output
    assert cluster.nodes[2].address in output
    assert cluster.removed == set()


def test_removes_node_after_confirmation_and_does_not_ask_again(
    cluster: ShellServer, remove: Remove
) -> None:
    assert "[y/N]" in remove("3", answer="y\n")
    assert cluster.removed == {3}
    assert "[y/N]" not in remove("3", answer="")


def test_does_not_ask_about_unknown_node(cluster: ShellServer, remove: Remove) -> None:
    (error,) = remove("9", answer="y\n").splitlines()
    assert "1, 2, 3" in error
    assert cluster.removed == set()


@pytest.mark.parametrize(("contact_ms", "warns"), [(7, False), (60_000, True)])
def test_warning_counts_only_responsive_voters(contact_ms: int, warns: bool) -> None:
    members = [{"voter": True, "last_contact_ms": ms} for ms in (0, 7, contact_ms)]
    assert bool(tolerance_warning(members)) == warns
