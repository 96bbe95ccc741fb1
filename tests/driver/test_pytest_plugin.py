"""The pytest fixtures that raftsql provides for application tests."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftsql_driver.redirect import mapping

pytestmark = pytest.mark.e2e

TESTS = """
import subprocess, sys
from sqlite3 import connect

import pytest
import raftsql

seen = set()


@pytest.fixture(scope="session")
def application():
    return raftsql.connect(autocommit=True)


def test_application_uses_test_cluster(application, raftsql_url):
    assert application.consistency == "quorum"
    application.execute("CREATE TABLE a(x)")
    connect("app.db").execute("CREATE TABLE b(x)")
    child = "import sqlite3; sqlite3.connect('app.db').execute('CREATE TABLE c(x)')"
    subprocess.run([sys.executable, "-c", child], check=True)
    raftsql.connect(raftsql_url).execute("SELECT * FROM a, b, c")


@pytest.mark.parametrize("name", ["one", "two"])
def test_database_is_clean(raftsql_url, name):
    seen.add(raftsql_url)
    with raftsql.connect(raftsql_url) as connection:
        left = "SELECT name FROM sqlite_schema WHERE name NOT LIKE 'sqlite%'"
        assert connection.execute(left).fetchall() == []
        assert connection.execute("PRAGMA user_version").fetchone() == (0,)
        connection.executescript('''
            PRAGMA user_version = 7;
            CREATE TABLE "a ""b"(id INTEGER PRIMARY KEY);
            CREATE TABLE child(id REFERENCES "a ""b");
            INSERT INTO "a ""b" VALUES(1);
            INSERT INTO child VALUES(1);
            CREATE VIEW v AS SELECT * FROM child;
            CREATE VIRTUAL TABLE words USING fts5(text);
        ''')
        connection.close()


def test_cluster_is_shared(raftsql_cluster):
    assert seen == {raftsql_cluster}
"""


def test_each_test_gets_clean_database(tmp_path: Path) -> None:
    real = "raftsql://app:secret@127.0.0.1:1/orders?consistency=quorum&connect_timeout=5"
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "RAFTSQL_URL": real}
    mapping.export({str(tmp_path / "app.db"): real}, environment)  # As `raftsql run` does.
    (tmp_path / "test_program.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-q", "-c", os.devnull, "--rootdir", str(tmp_path)]
    plugin = ["-p", "raftsql_driver.pytest_plugin", "-p", "no:cacheprovider"]
    done = subprocess.run(
        [*command, *plugin, "--basetemp", str(tmp_path / "temp"), str(tmp_path)],
        capture_output=True, text=True, timeout=90, cwd=tmp_path, env=environment,
    )  # fmt: skip
    assert re.search(r"^4 passed", done.stdout, re.MULTILINE), done.stdout + done.stderr
    node = int((tmp_path / "temp" / "raftsql0" / "node1" / "lock").read_text())
    with pytest.raises(ProcessLookupError):  # The cluster stops when the pytest session ends.
        os.kill(node, 0)


def test_unused_plugin_does_not_load_driver(tmp_path: Path) -> None:
    (tmp_path / "test_program.py").write_text(
        "import sys\ndef test(): assert 'raftsql_driver.errors' not in sys.modules\n"
    )
    command = [sys.executable, "-m", "pytest", "-q", "-c", os.devnull, "--rootdir", str(tmp_path)]
    plugin = ["-p", "raftsql_driver.pytest_plugin", "-p", "no:cacheprovider"]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run([*command, *plugin], check=True, timeout=90, cwd=tmp_path, env=environment)
