"""Every kind of damage, to every kind of page, of every file that raftsql stores or hands out.

`ARTIFACTS` says how each file is used, and which outcomes are allowed. A running node can't notice
a zeroed, misplaced or old page. That is a known limit, but `verify` must then find the damage.
"""

import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, redirect_stderr, redirect_stdout, suppress
from enum import Enum, auto
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import apsw
import pytest
from pyrage.x25519 import Identity

import raftsql
from raftsql.backup.archive_format import ArchiveSegment, BaseBackup, archive_files
from raftsql.backup.files import StoredFile, without_checksums
from raftsql.cli.main import main
from raftsql.engine.errors import DatabaseCorrupted, StateMachineStopped
from raftsql.engine.files import snapshot
from raftsql.engine.files.checksum import checksum_file
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.replica.files.file_store import FileStore
from raftsql.replica.files.startup import open_stores
from raftsql.storage.datadir import DataDir
from raftsql.storage.errors import StorageError
from raftsql.storage.files import Files
from raftsql_common.backup_label import BackupOrigin, add_label
from raftsql_common.compression import CompressionError, open_decompressed
from raftsql_driver.dumps.digest import checked_lines
from tests.damage.pages import (
    DAMAGES,
    PAGE,
    Pages,
    change_sample,
    create_sample,
    damaged,
    index_rows,
    pages_of,
    table_rows,
)
from tests.support.archive import archive_flags
from tests.support.nodes import Cluster, Node, wait_until_archived

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


class Outcome(Enum):
    INTACT = auto()
    """The damage has no effect on the rows."""
    REFUSED = auto()
    """The command fails and changes nothing, or the node doesn't use the file."""
    WRONG = auto()
    """The rows are wrong, and nothing has noticed."""
    FOUND = auto()
    """The node's checksum fails, or differs from that of an intact node."""
    WRONG_BUT_FOUND = auto()
    """The same, but until then the node serves wrong rows."""
    WRONG_INDEX = auto()
    """The tables are intact, but an index with the right number of entries is wrong."""


def command(node: Node, *arguments: object) -> tuple[int, str]:
    """Run a `raftsql` command in this process, and return its exit code and its output."""
    output = StringIO()
    with patch("signal.signal"), redirect_stdout(output), redirect_stderr(output):
        code = main([*map(str, arguments), "--url", node.url])
    return code, output.getvalue()


def connect(node: Node) -> Any:
    return closing(raftsql.connect(node.url, autocommit=True))


class Site:
    """Two versions of every artifact, in `old` and `new`, and a node to restore them to."""

    def __init__(self, cluster: Cluster) -> None:
        self.path = cluster.directory
        self.old, self.new = self.path / "old", self.path / "new"
        identity = Identity.generate()
        (self.path / "identity").touch(0o600)
        (self.path / "identity").write_text(str(identity))
        source = cluster.node(*archive_flags(self.path)).start()
        self.target = cluster.node().start()
        create_sample(self.path / "sample.db")
        self.must(source.wait_until_ready(), "restore", self.path / "sample.db", "--yes")
        restored = source.status()["applied_index"]
        source.wait_for(lambda s: (s["archive"]["base_index"] or 0) >= restored, "a base backup")
        for version, directory in enumerate((self.old, self.new)):
            with connect(source) as connection:
                change_sample(connection, version)
                self.tables, self.index = table_rows(connection), index_rows(connection)
            self._back_up(source, directory, f"--encrypt-to={identity.to_public()}")
            self.entry = source.status()["applied_index"]
            wait_until_archived(source.status)
            if directory is self.old:
                self.must(source, "compact")
            else:
                source.stop()
            for name in "node", "node-copied", "node-no-wal":
                shutil.copytree(source.directory, directory / name)
        self._checkpoint("node-copied", apsw.SQLITE_CHECKPOINT_PASSIVE)
        self._checkpoint("node-no-wal", apsw.SQLITE_CHECKPOINT_TRUNCATE)
        with started(source.directory) as database:
            self.checksum = checksum_file(database, cluster=True)
        self.target.wait_until_ready()

    def must(self, node: Node, *arguments: object) -> None:
        code, output = command(node, *arguments)
        assert code == 0, output

    def _back_up(self, source: Node, directory: Path, encrypt: str) -> None:
        directory.mkdir()
        for name, *flags in (
            ("backup.db",), ("backup.db.gz", "--gzip"), ("backup.db.zst", "--zstd"),
            ("backup.db.age", encrypt), ("all", "--all"), ("dump.sql", "--sql"),
            ("dump.sql.zst", "--sql", "--zstd"),
        ):  # fmt: skip
            self.must(source, "backup", directory / name, *flags)
        with without_checksums(directory / "backup.db") as plain:
            with closing(apsw.Connection(str(plain), vfs="unix")) as connection:
                connection.execute("CREATE TABLE freed AS SELECT zeroblob(20000); DROP TABLE freed")
            shutil.copy(plain, directory / "plain.db")

    def _checkpoint(self, name: str, mode: int) -> None:
        path = self.new / name / "database.db"
        with closing(open_connection(path, ConnectionKind.SERVICE)) as connection:
            connection.wal_checkpoint(mode=mode)

    def versions(self, name: str) -> tuple[Path, Path]:
        """Return a file, and an earlier file of the same kind."""
        archive = self.path / "archive"
        stored = (StoredFile(str(path.relative_to(archive)), 1) for path in archive.rglob("*"))
        files = sorted(archive_files(stored), key=lambda file: file.name)
        if name == "base":
            bases = [f for f in files if isinstance(f, BaseBackup) and f.last <= self.entry]
            return archive / bases[-1].name, self.old / "backup.db"
        if name == "segment":
            *_, old, new = (
                f for f in files if isinstance(f, ArchiveSegment) and f.first <= self.entry
            )
            return archive / new.name, archive / old.name
        (new,) = self.new.glob(name)
        return new, self.old / new.relative_to(self.new)

    def pages(self, path: Path) -> Pages:
        if not path.name.endswith("-wal"):
            return pages_of(path)
        # The disk block with the middle of each page's latest version.
        wal, frames = path.read_bytes(), {}
        for at in range(32, len(wal), PAGE + 24):
            if wal[at + 8 : at + 16] == wal[16:24]:
                page = (int.from_bytes(wal[at : at + 4]) - 1) * PAGE
                frames[page] = (at + PAGE // 2) // PAGE * PAGE
        pages = pages_of(self.new / "node-no-wal/database.db")
        kinds = "table leaf", "index leaf", "last overflow"
        return {kind: [frames[at] for at in pages[kind] if at in frames] for kind in kinds}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Cluster(tmp_path_factory.mktemp("damage")) as cluster:
        yield Site(cluster)


# The ways to use a file. Each takes the path of the intact file, and its damaged contents.


def restore_from(site: Site, path: Path, data: bytes, *source: object) -> Outcome:
    node, intact = site.target, path.read_bytes()
    restores = node.output().count("restored a file")
    path.write_bytes(data)
    try:
        identity = site.path / "identity"
        code, output = command(
            node, "restore", *source, "--yes", "--foreign", "--identity", identity
        )
    finally:
        path.write_bytes(intact)
    if code:
        assert node.output().count("restored a file") == restores, output
        return Outcome.REFUSED
    # A page that only a copy reads would fail on every node.
    snapshot.copy(node.directory / "database.db", copy := site.path / "copy.db", snapshot.Disk())
    with closing(snapshot.open_immutable(copy)) as connection:
        is_intact = False
        with suppress(UnicodeDecodeError):
            is_intact = (table_rows(connection), index_rows(connection)) == (
                site.tables,
                site.index,
            )
    copy.unlink()
    return Outcome.INTACT if is_intact else Outcome.WRONG


def restore(site: Site, path: Path, data: bytes) -> Outcome:
    return restore_from(site, path, data, path)


def restore_changed(site: Site, path: Path, data: bytes) -> Outcome:
    return restore_from(site, path, data, path, "--changed")


def restore_with_valid_digest(site: Site, path: Path, data: bytes) -> Outcome:
    """Restore a backup that the node's disk has damaged before the digest was computed."""
    (labeled := site.path / "labeled.db").write_bytes(data)
    add_label(labeled, BackupOrigin())
    return restore(site, path, labeled.read_bytes())


def restore_all(site: Site, path: Path, data: bytes) -> Outcome:
    return restore_from(site, path, data, "--all", path.parent)


def restore_point(site: Site, path: Path, data: bytes) -> Outcome:
    source = "--from", site.path / "archive", "--archive-key-file", site.path / "archive-key"
    return restore_from(site, path, data, "--entry", site.entry, *source)


def verify_file(site: Site, path: Path, data: bytes) -> Outcome:
    if data == path.read_bytes():
        restore(site, path, data)  # The cluster then has the rows of the intact file.
    (copy := site.path / "verified.db").write_bytes(data)
    return Outcome.REFUSED if command(site.target, "verify", "--file", copy)[0] else Outcome.INTACT


def load_dump(site: Site, path: Path, data: bytes) -> Outcome:
    (copy := site.path / "loaded").write_bytes(data)
    with closing(apsw.Connection(":memory:")) as connection:
        try:
            with open_decompressed(copy) as (file, _):
                lines = StringIO(file.read().decode())
            connection.execute("".join(checked_lines(lines)))
        except CompressionError, UnicodeDecodeError, raftsql.DataError:
            return Outcome.REFUSED
        except apsw.SQLError, ValueError:  # The damage has hit the first line.
            pass
        if not connection.execute("SELECT * FROM sqlite_schema").fetchall():
            return Outcome.REFUSED
        return Outcome.INTACT if table_rows(connection) == site.tables else Outcome.WRONG


def transfer(moment: str, site: Site, path: Path, data: bytes) -> Outcome:
    """Send a snapshot or a restore file to another node."""
    shutil.rmtree(directory := site.path / "store", ignore_errors=True)
    store, intact = FileStore(directory, snapshot.Disk()), path.read_bytes()
    wanted = store.adopt(Path(shutil.copy(path, store.place("copy"))))
    store.drop(wanted)
    part = store.resume(wanted)
    part.write(data if moment == "in transit" else intact)
    if moment == "paused":
        part.pause()
        part.path.write_bytes(data)
        part = store.resume(wanted)
        part.write(intact[part.received_bytes :])
    try:
        part.finish(wanted)
    except OSError:
        return Outcome.REFUSED
    if moment == "stored":
        store.named(wanted).write_bytes(data)
        store = FileStore(directory, snapshot.Disk())
    if (received := store.verified(wanted)) is None:
        return Outcome.REFUSED
    return Outcome.INTACT if received.read_bytes() == intact else Outcome.WRONG


@contextmanager
def started(directory: Path) -> Iterator[Path]:
    """Open a node's files, replay its log, and yield the path of its database."""
    with closing(DataDir.open(directory, Files())) as datadir:
        datadir.read_lease_ms()
        stores = open_stores(datadir, Files())
        with closing(stores.journal), closing(stores.machine), closing(stores.readers):
            first, last = stores.machine.applied.index + 1, stores.journal.last.index
            if first <= last:
                stores.machine.apply(stores.journal.read(first, last, 1 << 30))
            yield stores.database


def run_node(site: Site, path: Path, data: bytes, *, is_running: bool = False) -> Outcome:
    """Start a node, read all its rows, and verify it."""
    original, *name = path.relative_to(site.new).parts
    shutil.rmtree(directory := site.path / "trial", ignore_errors=True)
    shutil.copytree(site.new / original, directory, ignore=shutil.ignore_patterns("*-link"))
    if not is_running:
        directory.joinpath(*name).write_bytes(data)
    with suppress(StorageError, StateMachineStopped), started(directory) as database:
        if is_running:
            directory.joinpath(*name).write_bytes(data)
        return _read_and_verify(site, database)
    return Outcome.REFUSED


def _read_and_verify(site: Site, path: Path) -> Outcome:
    def read(rows: Callable[[Any], list[Any]]) -> list[Any] | None:
        with suppress(apsw.Error), closing(open_connection(path, ConnectionKind.SERVICE)) as reader:
            with suppress(UnicodeDecodeError):
                return rows(reader)
            return []
        return None

    tables, index = read(table_rows), read(index_rows)
    with suppress(DatabaseCorrupted, apsw.Error):
        if checksum_file(path, cluster=True) == site.checksum:
            if tables != site.tables:
                return Outcome.WRONG
            return Outcome.INTACT if index == site.index else Outcome.WRONG_INDEX
    is_wrong = tables not in (None, site.tables) or index not in (None, site.index)
    return Outcome.WRONG_BUT_FOUND if is_wrong else Outcome.FOUND


class Artifact(NamedTuple):
    file: str
    use: Callable[[Site, Path, bytes], Outcome]
    allowed: set[Outcome]
    damages: Collection[str] = tuple(DAMAGES)


REFUSED: Final = {Outcome.REFUSED}
HARMLESS: Final = {Outcome.REFUSED, Outcome.INTACT}
UNCHECKED: Final = HARMLESS | {Outcome.WRONG}
"""Nothing can check the rows of such a file, but a node must be able to copy the result."""
DETECTED: Final = HARMLESS | {Outcome.FOUND}
KNOWN_LIMIT: Final = DETECTED | {Outcome.WRONG_BUT_FOUND}
KNOWN_LIMIT_OF_INDEXES: Final = KNOWN_LIMIT | {Outcome.WRONG_INDEX}

ONE_PAGE: Final = ("zeroed page", "old page", "flipped bit")
ON_DISK: Final = [damage for damage in DAMAGES if damage != "resumed download"]
DATABASE: Final = "node-no-wal/database.db"
WAL: Final = "node/database.db-wal"

ARTIFACTS: Final = {
    "backup": Artifact("backup.db", restore, REFUSED),
    "gzip backup": Artifact("backup.db.gz", restore, REFUSED),
    "zstd backup": Artifact("backup.db.zst", restore, REFUSED),
    "encrypted backup": Artifact("backup.db.age", restore, REFUSED),
    "verified backup": Artifact("backup.db", verify_file, REFUSED, ONE_PAGE),
    "backup with valid digest": Artifact(
        "backup.db", restore_with_valid_digest, HARMLESS, ["flipped bit"]
    ),
    "changed backup": Artifact("backup.db", restore_changed, UNCHECKED, ONE_PAGE),
    "ordinary file": Artifact("plain.db", restore, UNCHECKED, ONE_PAGE),
    "file of --all": Artifact("all/main.db", restore_all, REFUSED, ONE_PAGE),
    "manifest": Artifact("all/manifest.json", restore_all, REFUSED),
    "base backup": Artifact("base", restore_point, HARMLESS, ONE_PAGE),
    "archive segment": Artifact("segment", restore_point, HARMLESS),
    "dump": Artifact("dump.sql", load_dump, REFUSED),
    "zstd dump": Artifact("dump.sql.zst", load_dump, REFUSED),
    "snapshot in transit": Artifact("backup.db", partial(transfer, "in transit"), REFUSED),
    "paused snapshot": Artifact("backup.db", partial(transfer, "paused"), HARMLESS),
    "stored snapshot": Artifact("backup.db", partial(transfer, "stored"), REFUSED),
    "database with bad checksum": Artifact(DATABASE, run_node, DETECTED, ["flipped bit"]),
    "database with zeros": Artifact(
        DATABASE, run_node, KNOWN_LIMIT, ["zeroed page", "hole", "zeroed tail", "truncated"]
    ),
    "database with other pages": Artifact(
        DATABASE, run_node, KNOWN_LIMIT_OF_INDEXES, ["swapped", "duplicated", "old page"]
    ),
    "WAL of running node": Artifact(
        WAL, partial(run_node, is_running=True), KNOWN_LIMIT_OF_INDEXES, ON_DISK
    ),
    "WAL": Artifact(WAL, run_node, HARMLESS, ON_DISK),
    "copied WAL": Artifact("node-copied/database.db-wal", run_node, DETECTED, ON_DISK),
    "journal": Artifact("node/journal/*.segment", run_node, HARMLESS, ON_DISK),
    "identity": Artifact("node/identity", run_node, HARMLESS, ON_DISK),
    "lease": Artifact("node/lease", run_node, HARMLESS, ON_DISK),
}


@pytest.mark.parametrize("name", ARTIFACTS)
def test_damage_has_only_allowed_outcomes(site: Site, name: str) -> None:
    artifact = ARTIFACTS[name]
    path, previous = site.versions(artifact.file)
    new, old, pages = path.read_bytes(), previous.read_bytes(), site.pages(path)
    assert artifact.use(site, path, new) is Outcome.INTACT
    outcomes = {
        (damage, kind): artifact.use(site, path, data)
        for damage in artifact.damages
        for kind, data in damaged(damage, new, old, pages)
    }
    assert outcomes
    assert {cell: each for cell, each in outcomes.items() if each not in artifact.allowed} == {}
