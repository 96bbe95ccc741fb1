"""Tests of `raftsql user`, and of authentication in the other commands."""

import json
import signal

import pytest

from raftsql_driver.conninfo import parse
from raftsql_driver.errors import InterfaceError
from raftsql_shell.admin import AdminClient
from raftsql_shell.output import CommandError
from tests.support.nodes import raftsql
from tests.support.secure_cluster import PASSWORDS, Secured
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


def user_command(
    secured: Secured, *arguments: str, stdin: str = "", user: str = "root"
) -> tuple[int, str]:
    """Run `raftsql user` with the given input. Return its exit code and output."""
    done = raftsql("user", *arguments, "--url", secured.url(secured.port, user), stdin=stdin)
    return done.returncode, done.stdout + done.stderr


def test_adds_changes_and_removes_user(secured: Secured) -> None:
    assert user_command(secured, "add", "joe", "--role", "read", stdin="joe's own word\n")[0] == 0
    assert user_command(secured, "grant", "joe", "write", "--on", "orders")[0] == 0
    with secured.connect("joe", "joe's own word") as joe:
        joe.execute("UPDATE orders SET what = what")
    assert user_command(secured, "passwd", "joe", stdin="joe's second word\n")[0] == 0
    assert user_command(secured, "revoke", "joe", "--on", "orders")[0] == 0
    listed = json.loads(user_command(secured, "list", "--json")[1])
    assert {"user": "joe", "role": "read", "tables": {}} in listed
    assert user_command(secured, "remove", "joe")[0] == 0
    assert "joe" not in user_command(secured, "list")[1]


@pytest.mark.parametrize(
    ("arguments", "stdin", "expected"),
    [
        (("add", "root"), "a long enough word\n", "already exists"),
        (("add", "jim"), "short\n", "too short"),
        (("add", "a b"), "a long enough word\n", "name"),
        (("remove", "nobody"), "", "no such user"),
        (("remove", "root"), "", "last admin"),
        (("grant", "ann", "admin", "--on", "orders"), "", "read or write"),
        (("grant", "ann", "read", "--on", "order"), "", "did you mean orders?"),
    ],
)
def test_reports_invalid_user_change(
    secured: Secured, arguments: tuple[str, ...], stdin: str, expected: str
) -> None:
    code, text = user_command(secured, *arguments, stdin=stdin)
    assert code == 1
    assert expected in text
    assert "Traceback" not in text


def test_non_admin_can_only_change_own_password(secured: Secured) -> None:
    assert user_command(secured, "list", user="eva")[0] == 1
    assert user_command(secured, "add", "jim", stdin="a long enough word\n", user="eva")[0] == 1
    assert user_command(secured, "passwd", "ann", stdin="a long enough word\n", user="eva")[0] == 1
    stdin = PASSWORDS["eva"] + "\n"
    assert user_command(secured, "passwd", "eva", stdin=stdin, user="eva") == (0, "")


def test_commands_use_credentials_from_url(secured: Secured) -> None:
    url = secured.url(secured.port, "root")
    status = raftsql("status", "--json", "--url", url)
    assert json.loads(status.stdout)["role"] == "leader"
    assert raftsql("verify", "--url", url).returncode == 0
    rejected = raftsql("members", "--url", secured.url(secured.port))
    assert rejected.returncode == 1
    assert "authentication required" in rejected.stderr
    wrong = raftsql("status", "--url", f"raftsql://127.0.0.1:{secured.port}/?sslrootcert=/nowhere")
    assert "/nowhere" in wrong.stderr
    assert "Traceback" not in wrong.stderr


def test_shell_uses_credentials_from_url(secured: Secured) -> None:
    url = secured.url(secured.port, "ann")
    done = raftsql(url, "-c", "SELECT price FROM prices", "-c", ".status", "--format", "csv")
    assert "7" in done.stdout
    assert done.returncode == 0, done.stderr
    rejected = raftsql(url, "-c", "SELECT * FROM secrets")
    assert rejected.returncode == 1
    assert "ann may not read secrets" in rejected.stderr


def test_admin_client_logs_in_once_for_many_calls(secured: Secured) -> None:
    address = parse(secured.url(secured.port, "root"))
    before = secured.audit().read_text().count('"login"')
    admin = AdminClient(address)
    for _ in range(5):
        admin.call("List")
    assert secured.audit().read_text().count('"login"') == before + 1


def test_wrong_password_is_tried_once(secured: Secured) -> None:
    address = parse(secured.url(secured.port, "root", "not root's word"))
    before = secured.audit().read_text().count('"rejected')
    with pytest.raises(CommandError, match="invalid user name or password"):
        AdminClient(address).call("List")
    assert secured.audit().read_text().count('"rejected') == before + 1


@pytest.mark.parametrize("command", [["-c", "SELECT 1"], ["status"], ["members"], ["user", "list"]])
def test_reports_missing_password(secured: Secured, command: list[str]) -> None:
    done = raftsql(*command, "--url", secured.url(secured.port, "root", ""), stdin="")
    assert done.returncode == 1
    assert "missing password" in done.stderr


@pytest.mark.parametrize("command", [["-c", "SELECT 1"], ["status"]])
def test_shell_and_commands_use_same_exit_codes(secured: Secured, command: list[str]) -> None:
    expected = {
        secured.url(secured.port): 1,
        secured.url(secured.port, "stranger", "a guess"): 1,
        f"raftsql://127.0.0.1:{secured.port}/?sslrootcert=/nowhere": 2,
    }
    assert {url: raftsql(*command, "--url", url).returncode for url in expected} == expected


def test_error_names_missing_ca_file() -> None:
    with pytest.raises(InterfaceError, match="/nowhere"):
        AdminClient(parse("raftsql://127.0.0.1:1/?sslrootcert=/nowhere")).call("List")


def test_reopens_audit_log_on_sighup(secured: Secured) -> None:
    node, path = secured.nodes[0], secured.audit()
    moved = path.rename(path.with_suffix(".old"))
    assert node.process is not None
    node.process.send_signal(signal.SIGHUP)
    wait_until(path.exists, "a new audit log")
    raftsql("status", "--url", secured.url(secured.port, "root"))
    last = json.loads(path.read_text().splitlines()[-1])
    assert (last["event"], last["user"], last["outcome"]) == ("login", "root", "done")
    assert "root" in moved.read_text()


def test_data_directory_is_private_to_owner(secured: Secured) -> None:
    assert secured.nodes[0].directory.stat().st_mode & 0o077 == 0
