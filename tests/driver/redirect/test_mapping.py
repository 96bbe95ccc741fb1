"""Tests for `redirect_sqlite3`. A redirect is permanent, so valid ones run in other processes."""

import ast
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest

import raftsql
from raftsql_driver.redirect import hook
from raftsql_driver.redirect.hook import MARKER_SUFFIX, is_placeholder
from raftsql_driver.redirect.mapping import validate
from tests.driver.fake import FakeServer
from tests.support.ports import free_port

URL = "raftsql://ada:secret@127.0.0.1:1/"

FAILS = """
def fails(function, *args, expected=sqlite3.NotSupportedError, **kwargs):
    try:
        function(*args, **kwargs)
    except expected:
        return True
"""


def run_program(directory: Path, url: str, code: str, *options: str) -> str:
    """Run `code` after redirecting app.db, and return its standard error."""
    start = f"import raftsql, sqlite3\nraftsql.redirect_sqlite3({{'app.db': {url!r}}})\n"
    command = [sys.executable, *options, "-c", start + FAILS + dedent(code)]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stderr


@pytest.mark.parametrize(
    "mapping",
    [
        URL,
        [("app.db", URL)],
        {URL: "app.db"},
        {1: URL},
        {"": URL},
        {":memory:": URL},
        {".": URL},
        {"file:app.db": URL},
        {"app.db": None},
        {"app.db": ""},
        {"app.db": "other.db"},
        {"app.db": "postgresql://ada:secret@host/"},
        {"app.db": f"{URL}?colour=red"},
        {"app.db": URL, "./app.db": "raftsql://other/"},
    ],
)
def test_rejects_invalid_mapping_without_showing_password(mapping: Any) -> None:
    before = sqlite3.connect, dict(os.environ)
    with pytest.raises(raftsql.ProgrammingError) as caught:
        raftsql.redirect_sqlite3(mapping)
    assert "secret" not in str(caught.value)
    assert (sqlite3.connect, dict(os.environ)) == before


def test_expands_home_directory() -> None:
    assert validate([("~/app.db", URL)]) == {str(Path.home() / "app.db"): URL}


@pytest.mark.e2e
def test_redirects_every_name_of_the_file(server: FakeServer, table: Any, tmp_path: Path) -> None:
    code = """
        import os, pathlib
        from sqlite3 import connect, dbapi2
        path = pathlib.Path("app.db").absolute()
        os.symlink("app.db", "link")
        os.mkdir("sub")
        os.chdir("sub")
        names = [path, bytes(path), "../app.db", "../link", path.as_uri(), "file:../%61pp.db?a=b"]
        for name in names:
            with connect(name, uri=True) as connection:
                connection.execute("INSERT INTO t(b) VALUES ('x')")
        assert dbapi2.connect(database=path).execute("SELECT count(*) FROM t").fetchone() == (6,)
        assert connect("file:../app.db?mode=ro", uri=True)._target.is_read_only
        for name in [":memory:", "", "other.db", "file:../app.db?mode=memory"]:
            assert type(connect(name, uri=True)).__module__ == "sqlite3"
    """
    assert run_program(tmp_path, server.url, code) == ""
    assert len(server.query("SELECT * FROM t")) == 6
    assert is_placeholder(str(tmp_path / "app.db"))


@pytest.mark.e2e
@pytest.mark.parametrize("exists", [False, True])
def test_sqlite_refuses_to_open_placeholder(
    server: FakeServer, tmp_path: Path, exists: bool
) -> None:
    if exists:
        (tmp_path / "app.db").touch()
    run_program(
        tmp_path, server.url, "import os; sqlite3.connect('app.db'); os.chmod('app.db', 0o600)"
    )
    with (
        closing(sqlite3.connect(tmp_path / "app.db")) as local,
        pytest.raises(sqlite3.DatabaseError),
    ):
        local.execute("CREATE TABLE t(a)")


@pytest.mark.e2e
def test_subclasses_can_call_base_classes_by_name(server: FakeServer, tmp_path: Path) -> None:
    code = """
        class Cursor(sqlite3.Cursor):
            def __init__(self, *args):
                sqlite3.Cursor.__init__(self, *args)

            def execute(self, sql, *args):
                return sqlite3.Cursor.execute(self, sql.replace("%s", "?"), *args)

        class Connection(sqlite3.Connection):
            def __init__(self, *args, **kwargs):
                sqlite3.Connection.__init__(self, *args, **kwargs)

            def cursor(self):
                return sqlite3.Connection.cursor(self, Cursor)

        for name in ("app.db", ":memory:"):
            connection = sqlite3.connect(name, factory=Connection)
            connection.cursor().execute("CREATE TABLE t(a)")
            Cursor(connection).execute("INSERT INTO t VALUES (%s)", [1])
            sqlite3.Connection.commit(connection)
            assert list(sqlite3.Cursor(connection).execute("SELECT * FROM t")) == [(1,)]
            plain = sqlite3.connect(name)
            assert isinstance(plain, sqlite3.Connection) and not isinstance(plain, Connection)
            assert isinstance(plain.cursor(), sqlite3.Cursor)
            assert not isinstance(plain, sqlite3.Cursor)
    """
    run_program(tmp_path, server.url, code)
    assert server.query("SELECT * FROM t") == [(1,)]


@pytest.mark.e2e
def test_never_opens_the_local_file(tmp_path: Path) -> None:
    code = """
        import _sqlite3
        for function, expected in [
            (sqlite3.connect, raftsql.Unavailable),
            (sqlite3.Connection, sqlite3.NotSupportedError),
            (_sqlite3.connect, sqlite3.NotSupportedError),
        ]:
            try:
                function("app.db")
            except expected:
                continue
            raise AssertionError(function)
    """
    run_program(tmp_path, f"raftsql://127.0.0.1:{free_port()}/?connect_timeout=0.1", code)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.e2e
def test_warns_about_existing_database_without_showing_password(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "app.db")) as connection:
        connection.execute("CREATE TABLE t(a)")
    errors = run_program(tmp_path, URL, "")
    warning = errors.splitlines()[0]  # Python then prints the program's source line.
    assert "raftsql restore" in warning
    assert "secret" not in warning


@pytest.mark.e2e
def test_warns_about_same_name_in_another_directory(tmp_path: Path) -> None:
    (tmp_path / "sub").mkdir()
    errors = run_program(tmp_path, URL, "import os; os.chdir('sub'); sqlite3.connect('app.db')")
    assert os.path.join("sub", "app.db") in errors


@pytest.mark.e2e
def test_warns_at_exit_if_isolated_child_wrote_the_local_file(tmp_path: Path) -> None:
    code = """
        import subprocess, sys
        write = "import sqlite3; sqlite3.connect('app.db').execute('CREATE TABLE t(a)')"
        subprocess.run([sys.executable, "-I", "-c", write], check=True)
    """
    assert str(tmp_path.resolve() / "app.db") in run_program(tmp_path, URL, code)


@pytest.mark.e2e
def test_child_processes_inherit_redirects(server: FakeServer, table: Any, tmp_path: Path) -> None:
    code = """
        import multiprocessing, subprocess, sys
        write = '''
        import sqlite3
        sqlite3.connect("app.db", isolation_level=None).execute("INSERT INTO t(b) VALUES (1)")
        '''
        subprocess.run([sys.executable, "-c", write], check=True)
        for method in ("fork", "spawn"):
            child = multiprocessing.get_context(method).Process(target=exec, args=(write, {}))
            child.start()
            child.join()
    """
    run_program(tmp_path, server.url, code)
    assert len(server.query("SELECT * FROM t")) == 3


@pytest.mark.e2e
@pytest.mark.slow
def test_redirects_libraries(server: FakeServer, table: Any, tmp_path: Path) -> None:
    for name in ("aiosqlite", "django", "sqlalchemy"):
        pytest.importorskip(name)
    code = """
        import asyncio, aiosqlite, sqlalchemy
        import django
        from django.conf import settings
        from django.db import connection, transaction

        async def write():
            async with aiosqlite.connect("app.db", isolation_level=None) as database:
                await database.execute("INSERT INTO t(b) VALUES (?)", ["aiosqlite"])
        asyncio.run(write())

        with sqlalchemy.create_engine("sqlite:///app.db").begin() as database:
            database.exec_driver_sql("INSERT INTO t(b) VALUES (?)", ("sqlalchemy",))

        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "app.db"}
        settings.configure(DATABASES={"default": database})
        django.setup()
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("INSERT INTO t(b) VALUES (%s)", ["django"])
    """
    assert run_program(tmp_path, server.url, code) == ""
    assert server.query("SELECT b FROM t") == [("aiosqlite",), ("sqlalchemy",), ("django",)]


@pytest.mark.e2e
def test_rejects_copies_of_placeholder(server: FakeServer, table: Any, tmp_path: Path) -> None:
    code = """
        import os, pathlib, shutil, tarfile, zipfile
        sqlite3.connect("app.db").backup(sqlite3.connect("backup.db"))
        assert sqlite3.connect("backup.db").execute("SELECT * FROM t").fetchall() == []
        os.mkdir("other")
        shutil.copy("backup.db", "other")
        shutil.make_archive("other", "tar", "other")
        assert fails(shutil.copy, "app.db", "copy.db")
        assert fails(shutil.copy2, "backup.db", "app.db")
        assert fails(shutil.copytree, ".", "other/all", ignore=lambda *_: ["other"])
        assert fails(shutil.make_archive, "other/all", "tar")
        assert not os.path.exists("other/all.tar")
        path = pathlib.Path("app.db")
        assert fails(open, b"app.db", "rb") and fails(path.read_bytes)
        with tarfile.open("other/a.tar", "w") as tar, zipfile.ZipFile("other/a.zip", "w") as zip:
            assert fails(tar.add, "app.db") and fails(zip.write, "app.db")
        assert path.is_file() and os.access(path, os.R_OK)
        path.touch()
        path.open("a").close()
        os.close(os.open(path, os.O_RDONLY))
    """
    run_program(tmp_path, server.url, code)
    assert not (tmp_path / "copy.db").exists()
    assert is_placeholder(str(tmp_path / "app.db"))


@pytest.mark.e2e
def test_refuses_old_data_after_deletion(server: FakeServer, table: Any, tmp_path: Path) -> None:
    run_program(tmp_path, server.url, "import os; sqlite3.connect('app.db'); os.remove('app.db')")
    code = f"""
        import os
        assert fails(sqlite3.connect, "app.db"), "the previous process has deleted the file"
        os.remove("app.db{MARKER_SUFFIX}")
        old = sqlite3.connect("app.db")
        os.rename("app.db", "app.old")
        assert fails(sqlite3.connect, "app.db") and fails(sqlite3.connect, "app.db")
        old.execute("DROP TABLE t")
        sqlite3.connect("app.db").execute("CREATE TABLE new(a)")
        sqlite3.connect("app.db")
    """
    run_program(tmp_path, server.url, code)
    assert sorted(os.listdir(tmp_path)) == ["app.db", "app.old"]


@pytest.mark.e2e
def test_unreadable_placeholder_does_not_count_as_deleted(
    server: FakeServer, table: Any, tmp_path: Path
) -> None:
    code = """
        import errno, os, sys
        sqlite3.connect("app.db")

        def fail_to_open(event, arguments):
            if event == "open" and str(arguments[0]).endswith("app.db"):
                raise OSError(errno.EIO, "Input/output error")

        sys.addaudithook(fail_to_open)
        sqlite3.connect("app.db").execute("SELECT * FROM t")
    """
    run_program(tmp_path, server.url, code)
    assert os.listdir(tmp_path) == ["app.db"]


@pytest.mark.e2e
def test_factories_may_be_functions(server: FakeServer, tmp_path: Path) -> None:
    code = """
        class Connection(sqlite3.Connection):
            def __init__(self, label, *args, **kwargs):
                super().__init__(*args, **kwargs)
                self.label = label

        def factory(*args, **kwargs):
            sqlite3.Connection(":memory:").execute("CREATE TABLE t(local)")
            return Connection("mine", *args, **kwargs)

        connection = sqlite3.connect("app.db", factory=factory)
        assert isinstance(connection, Connection) and connection.label == "mine"
        connection.cursor(lambda owner: sqlite3.Cursor(owner)).execute("CREATE TABLE t(a)")
    """
    run_program(tmp_path, server.url, code)
    assert server.query("SELECT a FROM t") == []


@pytest.mark.e2e
def test_placeholder_follows_creation_and_commits(server: FakeServer, tmp_path: Path) -> None:
    code = """
        import os
        for uri in ("file:app.db?mode=rw", "file:app.db?mode=ro"):
            assert fails(sqlite3.connect, uri, uri=True, expected=sqlite3.OperationalError)
        connection = sqlite3.connect("app.db")
        sqlite3.connect("file:app.db?mode=rw", uri=True)

        def touches(function, *args):
            os.utime("app.db", (0, 0))
            function(*args)
            return os.stat("app.db").st_mtime > 0

        assert touches(connection.execute, "CREATE TABLE t(a)")
        assert not touches(connection.execute, "SELECT * FROM t")
        assert not touches(connection.execute, "INSERT INTO t VALUES (1)")
        assert touches(connection.commit)
        assert not touches(connection.commit)
    """
    run_program(tmp_path, server.url, code)


@pytest.mark.parametrize("name", ["hook.py", "startup/sitecustomize.py"])
def test_files_that_every_child_loads_have_syntax_of_old_python(name: str) -> None:
    """After a syntax error, a child with an older Python would open the local file."""
    ast.parse((Path(hook.__file__).parent / name).read_text(), feature_version=(3, 8))


@pytest.mark.e2e
def test_positional_options_are_rejected_as_in_sqlite3(tmp_path: Path) -> None:
    code = """
        for path in ("app.db", "other.db"):
            assert fails(sqlite3.connect, path, 5, 0, None, expected=TypeError)
    """
    run_program(tmp_path, URL, code)
