"""Writes a sample of this release's files: `python -m tests.formats.sample`.

The sample is `VERSION.tar.xz`, with a data directory, a backup of all databases, an archive, and
the throwaway secrets that belong to them. `VERSION-frames.txt` records the driver's protocol.
Never replace the sample of a published release.
"""

import base64
import json
import shutil
import tarfile
from contextlib import closing, suppress
from http.client import HTTPConnection
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from blake3 import blake3

from raftsql.raft.messages import Entry, EntryKind
from raftsql.replica.database import StoppedDatabase
from raftsql.sql.commands import ClusterState, CommandKind, Restore, encode, encode_command
from raftsql.storage.files import Files
from raftsql.storage.journal import Journal
from raftsql_driver import IntegrityError, connect
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from tests.formats.frame_fields import describe_frames
from tests.support.archive import archive_flags
from tests.support.nodes import Node, raftsql, status_of, wait_until_archived
from tests.support.ports import free_port

PASSWORD: Final = "not-a-real-password"

PAST_MS: Final = 1_577_836_800_000
"""The time at which the logs end, so that they are never ahead of a reader's clock."""

SCHEMA: Final = """
CREATE TABLE t(name TEXT UNIQUE, value);
CREATE TABLE stamps(at, token);
CREATE TRIGGER stamp AFTER INSERT ON t BEGIN
    INSERT INTO stamps VALUES (datetime('now'), random());
END;
"""

INSERT: Final = "INSERT INTO t VALUES (?, ?)"


class SampleNode(Node):
    """A node on new ports, with the data directory and the secret in `root`."""

    def __init__(self, root: Path, *flags: str) -> None:
        self.http = f"127.0.0.1:{free_port()}"
        secret = str(root / "secret")
        super().__init__(
            root / "data", "--http", self.http, "--http-sql", "--secret-file", secret, *flags
        )

    @property
    def url(self) -> str:
        return self.url_of("main")

    def url_of(self, database: str, user: str = "root") -> str:
        return f"raftsql://{user}:{PASSWORD}@{self.address}/{database}"

    @property
    def admin(self) -> AdminClient:
        return AdminClient(parse(self.url))

    def execute(self, sql: str, database: str = "main", user: str = "root") -> list[Any]:
        with closing(connect(self.url_of(database, user), autocommit=True)) as connection:
            return connection.execute(sql).fetchall()

    def insert_once(self, key: str) -> Any:
        """Insert a row with an idempotency key, and return the rows of the response."""
        login = base64.b64encode(f"root:{PASSWORD}".encode()).decode()
        headers = {
            "Authorization": f"Basic {login}",
            "Content-Type": "application/json",
            "Idempotency-Key": key,
        }
        body = json.dumps({"sql": f"{INSERT} RETURNING name", "params": [key, None]})
        with closing(HTTPConnection(self.http)) as connection:
            connection.request("POST", "/query", body, headers)
            response = connection.getresponse()
            assert response.status == 200, response.read()
            return json.load(response)["rows"]


def _write_snapshot(node: SampleNode) -> None:
    node.admin.add_user("root", PASSWORD, "admin")
    with closing(connect(node.url, autocommit=True)) as connection:
        connection.executescript(SCHEMA)
    node.insert_once("key in snapshot")
    node.admin.compact()
    wait_until_archived(node.status)


def _write_log(node: SampleNode, backup: Path) -> None:
    admin = node.admin
    admin.add_user("ann", "an-earlier-password", "none")
    admin.set_password("ann", PASSWORD)
    admin.grant("ann", "read", "t")
    admin.grant("ann", "write", "stamps")
    admin.revoke("ann", "stamps")
    admin.add_user("bob", PASSWORD, "write")
    admin.remove_user("bob")
    admin.import_users(admin.export_users())
    admin.create_database("orders")
    node.execute("CREATE TABLE orders AS SELECT 'tea' AS item", "orders")
    node.insert_once("key in log")
    with closing(connect(node.url, autocommit=True)) as connection:
        connection.executemany(INSERT, [("integer", -(2**63)), ("real", 0.1), ("text", "é")])
        connection.executescript("CREATE INDEX by_time ON stamps(at); PRAGMA user_version = 7")
        connection.execute("BEGIN")
        connection.execute(INSERT, ("blob", bytes(1_200_000)))  # This is logged in chunks.
        connection.execute("UPDATE t SET value = :new WHERE name = 'blob'", {"new": b"\0\xff"})
        connection.execute("COMMIT")
        with suppress(IntegrityError):
            connection.execute("INSERT OR FAIL INTO t VALUES ('partial', 1), ('text', 2)")
        connection.execute("VACUUM")
    admin.verify()
    raftsql("backup", "--all", str(backup), "--url", node.url).check_returncode()
    node.execute("INSERT INTO orders VALUES ('after the backup')", "orders")
    wait_until_archived(node.status)
    wait_until_archived(lambda: status_of(node.url_of("orders")))


def _append(directory: Path, commands: dict[CommandKind, bytes]) -> None:
    """Append commands to the log of a stopped node, and then set its clock back."""
    with closing(Journal.open(directory / "journal", Files())) as journal:
        for kind, body in (commands | {CommandKind.SET_CLOCK: encode(PAST_MS)}).items():
            payload = encode_command(kind, body, clock_ms=PAST_MS, seed=1)
            entry = Entry(journal.last.term, journal.last.index + 1, EntryKind.COMMAND, payload)
            journal.save(journal.state, [entry])


def _append_rare_commands(root: Path) -> None:
    """Add the commands that this short run doesn't log, or doesn't leave unapplied."""
    commands = {
        CommandKind.EXPIRE_SESSIONS: encode(1_000),
        CommandKind.CLOSE_SESSION: encode(1),
        CommandKind.QUERY_OUTCOME: b"",
        CommandKind.WATCH: encode(None),
        CommandKind.RECOVERED: encode(None),
        CommandKind.ABORT: b"",
        CommandKind.CLUSTER_STATE: encode(ClusterState()),
        CommandKind.KEEP_DATA: encode(1),
    }
    _append(root / "data", commands)
    (journal,) = root.glob("data/databases/*/journal")
    (backup,) = root.glob("backup/orders*")
    data = backup.read_bytes()
    restore = Restore(blake3(data).digest(), len(data))
    _append(journal.parent, {CommandKind.RESTORE: encode(restore)})
    with StoppedDatabase.open(journal.parent) as orders:
        ((_, path),) = orders.unapplied_restores()
    assert path is not None
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(data)


def _generate(root: Path) -> None:
    (root / "secret").touch(0o600)
    (root / "secret").write_text("0123456789abcdef" * 4)
    snapshot = root / "snapshot"
    with closing(SampleNode(root, *archive_flags(root), "--log-tail-entries", "1")) as node:
        _write_snapshot(node.start().wait_until_ready())
        node.stop()
        shutil.copytree(node.directory, snapshot)
        _write_log(node.start().wait_until_ready(), root / "backup")
        node.stop()
    # Put the earlier database back, which leaves the later entries unapplied.
    for file in node.directory.glob("database.db*"):
        file.unlink()
    for file in snapshot.glob("database.db*"):
        shutil.copy(file, node.directory)
    _append_rare_commands(root)
    for file in node.directory.rglob("address"):  # A node would contact its earlier port.
        file.unlink()


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member


def main() -> None:
    record = Path(__file__).with_name(f"{version('raftsql')}-frames.txt")
    record.write_text("\n".join(describe_frames()) + "\n")
    with TemporaryDirectory() as root:
        _generate(Path(root))
        with tarfile.open(Path(__file__).with_name(f"{version('raftsql')}.tar.xz"), "w:xz") as tar:
            for name in ("data", "secret", "backup", "archive", "archive-key"):
                tar.add(Path(root, name), name, filter=_anonymous)


if __name__ == "__main__":
    main()
