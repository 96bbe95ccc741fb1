"""What an operator sees of a damaged backup or dump, and of a node with a damaged page."""

import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import apsw
import pytest
from msgspec.structs import replace

import raftsql
from raftsql.backup.manifest import decode_manifest, encode_manifest
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql_common.backup_label import BackupOrigin, add_label
from tests.damage.pages import PAGE, overwrite, pages_of
from tests.support import nodes as real_nodes
from tests.support.admin_cluster import AdminCluster, modify_offline
from tests.support.incidents import DIVERGED_CHECKSUM, KEPT_DATA
from tests.support.snapshots import digest

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(180)]

CREATE = "CREATE TABLE t(v); CREATE INDEX i ON t(v); INSERT INTO t VALUES ('intact')"


def execute(nodes: AdminCluster, script: str) -> None:
    with closing(nodes.connect()) as connection:
        connection.executescript(script)


def values(nodes: AdminCluster) -> list[str]:
    with closing(nodes.connect()) as connection:
        return [value for (value,) in connection.execute("SELECT v FROM t")]


def stale_value(url: str) -> str:
    with closing(raftsql.connect(url, autocommit=True, consistency="stale")) as connection:
        return str(connection.execute("SELECT v FROM t").fetchone()[0])


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: data.replace(b"intact", b"broken"),
        lambda data: data.replace(b'"main"', b'"mail"'),
        lambda data: data[:-PAGE],
    ],
    ids=["row", "origin", "label"],
)
def test_every_command_says_that_backup_is_damaged(
    nodes: AdminCluster, tmp_path: Path, damage: Callable[[bytes], bytes]
) -> None:
    execute(nodes, CREATE)
    path = tmp_path / "backup.db"
    assert nodes.run("backup", path).code == 0
    path.write_bytes(damage(path.read_bytes()))
    execute(nodes, "UPDATE t SET v = 'later'")
    for command in (
        ("restore", path, "--yes"),
        ("restore", path, "--yes", "--foreign"),
        ("-c", f".restore '{path}' --yes"),
        ("verify", "--file", path),
    ):
        result = nodes.run(*command)
        assert result.code == 1
        assert "damaged" in result.err
        assert "--changed" in result.err
    assert values(nodes) == ["later"]


def test_restore_all_checks_free_pages_first(nodes: AdminCluster, tmp_path: Path) -> None:
    execute(nodes, "CREATE TABLE freed AS SELECT zeroblob(20000); DROP TABLE freed")
    assert nodes.run("backup", "--all", tmp_path / "all").code == 0
    path, listing = tmp_path / "all/main.db", tmp_path / "all/manifest.json"
    overwrite(path, pages_of(path)["freelist leaf"][0], b"\1\2\3")
    add_label(path, BackupOrigin())  # The node's disk was faulty, so the digests are valid.
    manifest = decode_manifest(listing.read_bytes(), "")
    manifest.databases[0] = replace(manifest.databases[0], digest=digest(path).hex())
    listing.write_bytes(encode_manifest(manifest))
    result = nodes.run("restore", "--all", path.parent, "--yes", "--foreign")
    assert result.code == 1
    assert f"nothing was changed: {path} is damaged" in result.err


@pytest.mark.parametrize("export", [("backup", "-", "--sql"), ("-c", ".dump")], ids=str)
def test_changed_dump_is_loaded_only_without_its_first_line(
    nodes: AdminCluster, tmp_path: Path, export: tuple[str, ...]
) -> None:
    execute(nodes, CREATE)
    dump, path = nodes.run(*export).out, tmp_path / "dump.sql"
    with closing(sqlite3.connect(":memory:")) as plain:
        assert plain.executescript(dump).execute("SELECT v FROM t").fetchall() == [("intact",)]
    nodes.drop_all()
    edited = dump.replace("intact", "edited")
    for changed in edited, dump[: dump.rindex("-- ")], dump.replace("\n", "\r\n"):
        path.write_text(changed)
        for command in (
            ("-f", path),
            ("-c", f".read '{path}'"),
            (f"-c{changed}",),
            ("restore", path),
        ):
            assert "damaged" in nodes.run(*command).err
        with pytest.raises(raftsql.DataError, match="damaged"):
            execute(nodes, changed)
    with pytest.raises(raftsql.Error, match="no such table"):
        values(nodes)
    piped = f"{dump}DROP TABLE t;\n{edited.partition('\n')[2]}"
    assert real_nodes.raftsql(nodes.url, stdin=piped).returncode == 0
    assert values(nodes) == ["edited"]


def zero_root_page(nodes: AdminCluster, number: int, tree: str) -> None:
    """Stop a node, zero the root page of a table or an index, and start the node again."""
    nodes.wait_until_caught_up(number)
    nodes.stop(number)
    path = nodes.data(number) / "database.db"
    with closing(open_connection(path, ConnectionKind.SERVICE)) as connection:
        connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        page = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = ?", (tree,)).get
    overwrite(path, (page - 1) * PAGE, bytes(PAGE))
    nodes.expect_errors("malformed")
    nodes.start(number)
    nodes.wait_until_caught_up(number)


def grow_and_corrupt_leader(nodes: AdminCluster, count: int) -> None:
    """Grow a cluster from node 1, so that the other nodes are copies. Then corrupt node 1."""
    execute(nodes, CREATE)
    assert nodes.run("compact").code == 0
    for voters in range(2, count + 1):
        new = nodes.add_node()
        nodes.wait_for_leader(voters=voters)
        nodes.wait_until_caught_up(new)
    zero_root_page(nodes, 1, "t")
    if nodes.leader() != 1:
        assert nodes.run("transfer", "1").code == 0
    nodes.wait_until(lambda: nodes.leader() == 1, "node 1 to lead")


def inspect(nodes: AdminCluster) -> list[tuple[str, bool]]:
    """Return each node's state in `raftsql repair`, and whether the node is a copy."""
    report = json.loads(nodes.run("repair", "--json").out)
    return [(node["state"], node["is_copy"]) for node in report["nodes"]]


def test_copies_repair_corrupted_leader(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 1, "--log-tail-entries", "1") as nodes:
        grow_and_corrupt_leader(nodes, 3)
        report = nodes.verify()
        assert (report["repaired"], len(report["copies"])) == ([1], 2)
        nodes.wait_until(lambda: "repair finished" in nodes.log(1), "the repair")
        assert stale_value(nodes.node(1).url) == "intact"
        assert nodes.run("repair").code == 0


def test_corrupted_node_cannot_be_kept_even_after_restart(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 1, "--log-tail-entries", "1") as nodes:
        grow_and_corrupt_leader(nodes, 2)
        assert nodes.verify()["repaired"] == []
        nodes.kill(1)
        nodes.start(1)
        nodes.wait_until_caught_up(1)
        assert inspect(nodes) == [("damaged", False), ("healthy", True)]
        assert "unconfirmed copy" in nodes.run("repair").out
        assert "corrupted" in nodes.run("status").out
        copy = nodes.status(2)["node_id"]
        refused = nodes.run("repair", "--keep", "1", "--yes")
        assert (refused.code, f"node {copy}" in refused.err) == (1, True)
        nodes.expect_errors(KEPT_DATA)
        assert nodes.run("repair", "--keep", str(copy), "--yes").code == 0
        assert [stale_value(nodes.node(number).url) for number in (1, 2)] == ["intact"] * 2


def test_corrupted_single_node_serves_until_backup_is_restored(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 1) as nodes:
        execute(nodes, f"{CREATE}; CREATE TABLE other(v)")
        assert nodes.run("backup", tmp_path / "backup.db").code == 0
        zero_root_page(nodes, 1, "other")
        assert nodes.verify()["corrupted"] == [1]
        assert "restore a backup" in nodes.run("repair", "--keep", "1", "--yes").err
        assert values(nodes) == ["intact"]
        assert nodes.run("restore", tmp_path / "backup.db", "--yes").code == 0
        assert inspect(nodes) == [("healthy", False)]


def test_corrupted_node_hands_out_no_copy_until_it_is_intact(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 1, "--log-tail-entries", "1") as nodes:
        execute(nodes, CREATE)
        assert nodes.run("backup", tmp_path / "intact.db").code == 0
        assert nodes.run("compact").code == 0
        zero_root_page(nodes, 1, "i")
        assert nodes.verify()["corrupted"] == [1]
        new = nodes.add_node()
        nodes.wait_until(lambda: "a snapshot" in nodes.log(1), "an attempt to send a snapshot")
        assert "cannot send a snapshot" in nodes.log(1)
        assert "corrupted" in nodes.run("-c", f".backup '{tmp_path / 'corrupted.db'}'").err
        nodes.stop(new)  # A restore would wait for it to catch up.
        assert nodes.run("restore", tmp_path / "intact.db", "--yes").code == 0
        nodes.start(new)
        nodes.wait_for_leader(voters=2)
        nodes.wait_until_caught_up(new)
        assert nodes.run("verify").code == 0


def test_zeroed_index_page_is_repaired(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        execute(nodes, CREATE)
        zero_root_page(nodes, victim := nodes.follower(), "i")
        assert nodes.verify()["repaired"] == [victim]
        nodes.wait_until(lambda: "repair finished" in nodes.log(victim), "the repair")
        assert nodes.run("verify").code == 0


def test_copy_of_damaged_leader_does_not_outvote_intact_node(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 3, "--log-tail-entries", "1") as nodes:
        execute(nodes, CREATE)
        nodes.expect_errors(DIVERGED_CHECKSUM, KEPT_DATA)
        intact, lost = nodes.leader(), nodes.follower()
        (damaged,) = {1, 2, 3} - {intact, lost}
        nodes.wait_until_caught_up(damaged)
        nodes.stop(damaged)
        modify_offline(nodes.data(damaged), "UPDATE t SET v = 'damaged'")
        nodes.start(damaged)
        nodes.wait_until_caught_up(damaged)
        assert nodes.run("transfer", str(damaged)).code == 0
        assert nodes.run("remove", str(lost), "--yes").code == 0
        nodes.stop(lost)
        assert nodes.run("compact", url=nodes.node(damaged).url).code == 0
        new = nodes.add_node()
        nodes.wait_for_leader(voters=3)
        nodes.wait_until_caught_up(new)

        def stored() -> list[str]:
            urls = (nodes.node(node).url for node in (damaged, intact, new))
            return [stale_value(url) for url in urls]

        report = nodes.verify()
        assert (report["repaired"], report["copies"]) == ([], [nodes.status(new)["node_id"]])
        assert stored() == ["damaged", "intact", "damaged"]
        assert nodes.run("repair", "--keep", str(intact), "--yes").code == 0
        assert stored() == ["intact"] * 3
