"""The procedures of docs/operations/backup.md, on a cluster with several databases and users."""

import os
from pathlib import Path

import pytest
from pyrage.x25519 import Identity

from tests.backup.tenants import (
    DATABASES,
    add_user,
    assert_restored,
    populate,
    url_of,
    wait_for_archives,
)
from tests.databases.hosts import call, query
from tests.operations.page import Operator, block
from tests.support.admin_cluster import AdminCluster
from tests.support.archive import archive_flags, time_between_writes

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

PAGE = "backup.md"


def follow(directory: Path, nodes: AdminCluster, prefix: str, options: str = "") -> str:
    """Run the page's block that starts with `prefix` as an administrator, and return its output."""
    variables = f"RAFTSQL_URL={url_of(nodes)} RAFTSQL_ARCHIVE_KEY_FILE=archive-key"
    archive = {"s3://bucket/archive": "archive"}
    operator = Operator(directory, archive, lambda verb: pytest.fail(f"systemctl {verb}"))
    commands = [f"{variables} {command} {options}" for command in block(PAGE, prefix)]
    return "".join(result.stdout for result in operator.run_all(commands))


def test_recovers_every_database_after_mistakes_and_after_loss_of_all_nodes(tmp_path: Path) -> None:
    identity = Identity.generate()
    (tmp_path / "identity.txt").write_text(str(identity))
    flags = *archive_flags(tmp_path), "--archive-recipients", str(identity.to_public())

    def make_mistakes(nodes: AdminCluster) -> None:
        for name in DATABASES:
            query(url_of(nodes, database=name), "DELETE FROM t")
        call(url_of(nodes), "DropDatabase", name="billing")
        call(url_of(nodes, database="orders"), "Change", user="orders-report", remove=True)
        add_user(url_of(nodes), "intruder", "admin")

    with AdminCluster(tmp_path / "old", 3, *flags) as nodes:
        populate(nodes)
        follow(tmp_path, nodes, "raftsql backup --all")
        wait_for_archives(nodes)
        before = time_between_writes()

        make_mistakes(nodes)
        follow(tmp_path, nodes, "raftsql restore --all nightly")
        assert_restored(nodes)

        make_mistakes(nodes)
        point_in_time = f"--all --at {before} --identity identity.txt"
        follow(tmp_path, nodes, "raftsql restore --at '", point_in_time)
        assert_restored(nodes)
        wait_for_archives(nodes)
        lost = call(url_of(nodes), "Status")["cluster"]

    (tmp_path / "new-secret").write_text(os.urandom(32).hex())
    flags = *flags, "--secret-file", str(tmp_path / "new-secret")
    with AdminCluster(tmp_path / "new", 3, *flags) as nodes:
        add_user(url_of(nodes, ""), "root", "admin")
        # The new cluster writes to the same archive.
        nodes.wait_until(
            lambda: len({path.name[:24] for path in tmp_path.glob("archive/*.base.age")}) == 2,
            "a base backup of the new cluster",
        )
        follow(
            tmp_path,
            nodes,
            "raftsql restore --all --at now",
            f"--identity identity.txt --cluster {lost}",
        )
        listing = follow(tmp_path, nodes, "raftsql database list")
        assert all(name in listing for name in DATABASES)
        assert_restored(nodes)
