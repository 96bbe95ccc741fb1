"""Runs a project's tests beside a real cluster, which they must not change."""

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

pytest.importorskip("django")

import raftsql
from raftsql_driver.testing import is_clean
from tests.support.admin_cluster import AdminCluster

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

MANAGE = """
import multiprocessing, os, sys
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    multiprocessing.set_start_method(os.environ["START_METHOD"])
    execute_from_command_line()
"""

SETTINGS = """
import raftsql

SECRET_KEY = "tests"
DATABASES = {databases}
for entry in DATABASES.values():
    entry["ENGINE"] = "raftsql.django"
raftsql.redirect_sqlite3({redirects})
"""

TESTS = """
import sqlite3, subprocess, sys, uuid
import raftsql
from django.db import connections
from django.test import TransactionTestCase

CHILD = "import raftsql, sqlite3; {}.executescript('CREATE TABLE {}(a)')"


class First(TransactionTestCase):
    databases = "__all__"

    def check(self, alias, opener):
        name = f"t{uuid.uuid4().hex}"
        eval(opener).executescript(f"CREATE TABLE {name}(a)")
        subprocess.run([sys.executable, "-c", CHILD.format(opener, name + "c")], check=True)
        assert {name, name + "c"} <= set(connections[alias].introspection.table_names())

    def test_everything_leads_to_test_databases(self):
        self.check("default", "raftsql.connect()")
        self.check("default", "sqlite3.connect('unrelated.db')")
        self.check("replica", "sqlite3.connect('default.db')")
        self.check("other", "sqlite3.connect('other.db')")
        assert connections["default"].transaction_level == "READ COMMITTED"
        assert connections["replica"].connection.consistency == "quorum"


class Second(First):
    pass
"""


@pytest.mark.parametrize(
    ("processes", "start_method"), [("1", "fork"), ("2", "fork"), ("2", "spawn")]
)
def test_aliases_variable_and_redirects_lead_to_test_databases(
    nodes: AdminCluster, tmp_path: Path, processes: str, start_method: str
) -> None:
    mirror = {"OPTIONS": {"consistency": "quorum"}, "TEST": {"MIRROR": "default"}}
    databases = {
        "replica": {"NAME": nodes.url, **mirror},
        "other": {"NAME": "orders"},
        "default": {"NAME": "raftsql://"},
    }
    redirects = {
        "default.db": nodes.url,
        "other.db": f"{nodes.url}orders",
        "unrelated.db": nodes.url.replace("127.0.0.1", "localhost"),
    }
    settings = SETTINGS.format(databases=databases, redirects=redirects)
    for name, text in {"manage": MANAGE, "settings": settings, "test_project": TESTS}.items():
        (tmp_path / f"{name}.py").write_text(text)
    variables = {"DJANGO_SETTINGS_MODULE": "settings", "START_METHOD": start_method}
    variables["RAFTSQL_URL"] = f"{nodes.url}?isolation_level=READ+COMMITTED"
    done = subprocess.run(
        [sys.executable, "manage.py", "test", "--parallel", processes], cwd=tmp_path,
        env=os.environ | variables, capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert "Ran 2 tests" in done.stderr
    with closing(raftsql.connect(nodes.url)) as real:
        assert is_clean(real)
