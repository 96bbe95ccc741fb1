"""`admin_password_file`, with which the nodes create the first administrator themselves."""

from pathlib import Path

import pytest

import raftsql
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from tests.support.nodes import Cluster
from tests.support.nodes import raftsql as run
from tests.support.ports import free_port

pytestmark = pytest.mark.e2e


def test_creates_administrator_only_once(cluster: Cluster, tmp_path: Path) -> None:
    file, address = tmp_path / "password", f"127.0.0.1:{free_port()}"
    file.write_text("first-password\n")
    url = f"raftsql://root:first-password@{address}/"
    node = cluster.node("--admin-password-file", str(file), address=address, url=url)
    node.start().wait_for(lambda status: status["ready"], "the node to be ready")
    with pytest.raises(raftsql.Error, match="authentication required"):
        raftsql.connect(f"raftsql://{address}/")

    node.stop()
    file.write_text("second-password\n")
    node.start().wait_for(lambda status: status["ready"], "the first password to work")
    (user,) = AdminClient(parse(url)).call("List")["users"]
    assert (user["user"], user["role"]) == ("root", "admin")


@pytest.mark.parametrize("content", [None, b"", b"short\n", b"\xff" * 20])
def test_rejects_unusable_file(tmp_path: Path, content: bytes | None) -> None:
    file = tmp_path / "password"
    if content is not None:
        file.write_bytes(content)
    result = run("serve", "--data-dir", str(tmp_path / "data"), "--admin-password-file", str(file))
    assert result.returncode == 2
    assert str(file) in result.stderr
