"""Encrypted backup files, with a real node process."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from pyrage.x25519 import Identity

from tests.support.admin_cluster import AdminCluster, query_file

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(180)]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AdminCluster]:
    with AdminCluster(tmp_path_factory.mktemp("encrypted") / "nodes", 1) as node:
        node.connect().execute("CREATE TABLE t AS SELECT 'confidential' AS a")
        yield node


def create_identity(path: Path) -> str:
    """Write a new private key to `path`, and return its public key."""
    identity = Identity.generate()
    path.write_text(str(identity))
    return str(identity.to_public())


def test_restores_only_intact_backup_with_identity_of_a_recipient(
    node: AdminCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scratch, backup, truncated = tmp_path / "scratch", tmp_path / "backup", tmp_path / "truncated"
    scratch.mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))
    first, second, wrong = tmp_path / "first", tmp_path / "second", tmp_path / "wrong"
    recipients = "--encrypt-to", create_identity(first), "--encrypt-to", create_identity(second)
    create_identity(wrong)
    assert node.run("backup", backup, "--gzip", *recipients).code == 0
    assert node.verify("--file", backup, "--identity", first)["file"]["equal"]
    truncated.write_bytes(backup.read_bytes()[:-1])
    connection = node.connect()
    connection.execute("DELETE FROM t")
    for arguments in [backup], [backup, "--identity", wrong], [truncated, "--identity", first]:
        result = node.run("restore", "--yes", *arguments)
        assert (result.code, "Traceback" in result.err) == (1, False)
    assert connection.execute("SELECT * FROM t").fetchall() == []
    assert node.run("restore", "--yes", backup, "--identity", second).code == 0
    assert connection.execute("SELECT * FROM t").fetchall() == [("confidential",)]
    assert list(tmp_path.rglob(".raftsql-*")) == []


def test_rejects_age_extension_without_recipient(node: AdminCluster, tmp_path: Path) -> None:
    backup = tmp_path / "backup.db.age"
    result = node.run("backup", backup)
    assert (result.code, "--encrypt-to" in result.err) == (1, True)
    assert not backup.exists()
    assert node.run("backup", backup, "--encrypt-to", create_identity(tmp_path / "key")).code == 0


@pytest.mark.skipif(not shutil.which("age"), reason="age is not installed")
def test_age_command_decrypts_backup(node: AdminCluster, tmp_path: Path) -> None:
    identity, backup, plain = tmp_path / "identity", tmp_path / "backup", tmp_path / "plain.db"
    assert node.run("backup", backup, "--encrypt-to", create_identity(identity)).code == 0
    assert b"confidential" not in backup.read_bytes()
    subprocess.run(["age", "--decrypt", "-i", identity, "-o", plain, backup], check=True)
    assert query_file(plain, "SELECT * FROM t") == [("confidential",)]
