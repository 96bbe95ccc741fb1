"""`restore --all` from an archive to which a recovered copy has written too."""

import re
import shlex
import shutil
from functools import partial
from pathlib import Path

import pytest

from raftsql.replica.database import StoppedDatabase
from tests.databases.hosts import create_with_row, directories, healthy, kill, query
from tests.support.archive import archive_flags, write_key_file
from tests.support.nodes import Cluster, Node, raftsql, status_of, wait_until_archived

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

DATABASES = "main", "orders"


def write_and_stop(node: Node, row: str) -> dict[str, str]:
    """Archive a row in every database, kill the node, and return the timeline of each database."""
    timelines = {}
    for name in DATABASES:
        url = node.url + name
        query(url, f"CREATE TABLE writer AS SELECT '{row}'")
        wait_until_archived(partial(status_of, url))
        timelines[name] = status_of(url)["archive"]["timeline"]
    kill(node)
    return timelines


def test_lists_all_choices_and_warns_of_mixed_histories(cluster: Cluster, tmp_path: Path) -> None:
    flags = archive_flags(tmp_path)
    original = cluster.node(*flags).start().wait_until_ready()
    create_with_row(original.url, "orders")
    kill(original)
    copy = cluster.node(*flags)
    shutil.copytree(original.directory, copy.directory)
    for directory in (copy.directory, *directories(copy)):
        with StoppedDatabase.open(directory) as database:
            database.force_membership(database.newest_membership())
    healthy(original.start(), "orders")
    production = write_and_stop(original, "production")
    healthy(copy.start(), "orders")
    staging = write_and_stop(copy, "staging")

    new = cluster.node().start().wait_until_ready()
    source = "--from", str(tmp_path / "archive"), "--archive-key-file", write_key_file(tmp_path)
    restore = "restore", "--all", "--at", "now", *source, "--url", new.url
    error = raftsql(*restore, "--yes").stderr
    listed = re.findall(r"(?m)^ +(\w{12})  last write", error)
    assert sorted(listed) == sorted([*production.values(), *staging.values()])

    # Without --yes and a terminal, the command ends where it would ask for the confirmation.
    mixed = raftsql(*restore, "--timeline", production["main"], "--timeline", staging["orders"])
    assert mixed.returncode == 1
    assert "began the history of orders, but not that of main" in mixed.stderr

    error = raftsql(*restore, "--yes", "--timeline", production["main"]).stderr
    (suggested,) = re.findall(r"(?m)^  raftsql (restore .*) ID$", error)
    result = raftsql(*shlex.split(suggested), production["orders"])
    assert result.returncode == 0, result.stderr
    assert "mixes" not in result.stderr
    for name in DATABASES:
        assert query(new.url + name, "SELECT * FROM writer") == [("production",)]
