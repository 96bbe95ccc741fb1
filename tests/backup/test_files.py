"""Backup destinations, temporary files and compression."""

import gzip
import os
import signal
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from compression import zstd
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from raftsql.backup import files
from raftsql.backup.files import (
    BackupFileError,
    Destination,
    Directory,
    ObjectStore,
    decompressed_path,
    destination,
    find_file_corruption,
    publish,
    split_url,
    temporary_file,
)
from raftsql.server.logs import NEEDS_REPLACEMENT
from raftsql_common.compression import METHODS, CompressionError, compressed, open_decompressed
from tests.support.admin_cluster import AdminCluster, corrupt_table
from tests.support.incidents import CORRUPTED_DATABASE
from tests.support.object_store import Handler, object_store


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, bytes]]:
    pytest.importorskip("obstore")
    with object_store() as (address, objects):
        for name, value in {
            "AWS_ENDPOINT_URL": address,
            "AWS_ALLOW_HTTP": "true",
            "AWS_SKIP_SIGNATURE": "true",
            "AWS_REGION": "here",
        }.items():
            monkeypatch.setenv(name, value)
        yield objects


@pytest.fixture(params=["directory", "object store"])
def location(request: pytest.FixtureRequest, tmp_path: Path) -> Destination:
    if request.param == "directory":
        return destination(str(tmp_path / "to" / "backups"))
    request.getfixturevalue("store")
    return destination("s3://bucket/some/path")


@pytest.fixture
def no_umask() -> Iterator[None]:
    previous = os.umask(0)
    yield
    os.umask(previous)


@pytest.mark.usefixtures("no_umask")
def test_archive_is_private_regardless_of_umask(tmp_path: Path) -> None:
    source = tmp_path / "source"
    archive = tmp_path / "new" / "archive"
    source.write_bytes(b"rows")
    Directory(archive).put(source, "segment.log")
    modes = [path.stat().st_mode & 0o777 for path in (archive.parent, archive, *archive.iterdir())]
    assert modes == [0o700, 0o700, 0o600]


@pytest.mark.usefixtures("no_umask")
def test_backup_is_private_regardless_of_umask(tmp_path: Path) -> None:
    with temporary_file(tmp_path) as copy:
        publish(copy, tmp_path / "backup.db")
    assert (tmp_path / "backup.db").stat().st_mode & 0o777 == 0o600


def test_puts_lists_gets_and_deletes_file(location: Destination, tmp_path: Path) -> None:
    assert location.list_files() == []
    file = tmp_path / "file"
    download = tmp_path / "back"
    file.write_bytes(b"content")
    location.put(file, "one.db")
    assert [(item.name, item.size_bytes) for item in location.list_files()] == [("one.db", 7)]
    location.get("one.db", download)
    assert download.read_bytes() == b"content"
    location.delete("one.db")
    assert location.list_files() == []


def test_lists_one_directory_at_a_time(location: Destination, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"content")
    for name in "top", "log/1/first", "log/10/second":
        location.put(file, name)
    assert location.list_files() == [("top", 7)]
    assert location.list_files("log/1") == [("log/1/first", 7)]
    assert location.list_directories("log") == ["1", "10"]
    location.delete("log/1/first")
    for directory in "log/1", "log/10":
        location.delete_if_empty(directory)
    assert location.list_directories("log") == ["10"]
    assert location.list_files("log/1") == []


def test_missing_file_raises_os_error(location: Destination, tmp_path: Path) -> None:
    with pytest.raises(OSError, match="missing"):
        location.get("missing.db", tmp_path / "back")


@pytest.mark.usefixtures("store")
def test_interrupted_download_raises_os_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send_truncated_body(handler: Handler) -> None:
        handler.send_response(200)
        handler.send_header("Content-Length", "1000")
        handler.end_headers()
        handler.wfile.write(b"the first bytes")
        handler.close_connection = True

    monkeypatch.setattr(Handler, "do_GET", send_truncated_body)
    with pytest.raises(OSError, match="object store error"):
        destination("s3://bucket/path").get("one.db", tmp_path / "back")


@pytest.mark.slow
def test_uploads_large_file_in_parts(store: dict[str, bytes], tmp_path: Path) -> None:
    file = tmp_path / "file"
    download = tmp_path / "back"
    file.write_bytes(bytes(range(256)) * 100_000)
    location = destination("s3://bucket/path")
    location.put(file, "large.db")
    location.get("large.db", download)
    assert download.read_bytes() == file.read_bytes()
    assert list(store) == ["/bucket/path/large.db"]


def test_file_url_refers_to_local_directory(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"content")
    location, name = split_url(f"file://{tmp_path}/with%20space/x.db")
    location.put(file, name)
    assert isinstance(location, Directory)
    assert (tmp_path / "with space" / "x.db").read_bytes() == b"content"


@pytest.mark.parametrize("url", ["s3://bucket", "s3://", "s3://bucket/"])
def test_rejects_url_without_file_name(url: str) -> None:
    with pytest.raises(BackupFileError):
        split_url(url)


def test_rejects_unknown_url_scheme() -> None:
    pytest.importorskip("obstore")
    with pytest.raises(BackupFileError, match="cannot use") as caught:
        ObjectStore("gopher://hole/path")
    assert "\n" not in str(caught.value)


CONTENT = bytes(range(251)) * 8_000


@pytest.fixture
def impatient(store: dict[str, bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    """Make obstore give up at once, as it otherwise does after three minutes."""
    monkeypatch.setattr(files, "from_url", partial(files.from_url, retry_config={"max_retries": 0}))
    store["/bucket/b.db"] = CONTENT


def cut_responses(monkeypatch: pytest.MonkeyPatch, sizes: Iterator[int]) -> None:
    def send_body(handler: Handler, body: bytes) -> None:
        handler.close_connection = True
        with suppress(ConnectionError):
            handler.wfile.write(body[: next(sizes)])

    monkeypatch.setattr(Handler, "send_body", send_body)


@pytest.mark.usefixtures("impatient")
def test_download_resumes_while_it_makes_progress(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    cut_responses(monkeypatch, iter([files.PART_BYTES] * 4))
    destination("s3://bucket").get("b.db", tmp_path / "b.db")
    assert (tmp_path / "b.db").read_bytes() == CONTENT


@pytest.mark.usefixtures("impatient")
def test_download_fails_without_progress(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    cut_responses(monkeypatch, iter([files.PART_BYTES, 0, len(CONTENT)]))
    with pytest.raises(OSError, match="object store error"):
        destination("s3://bucket").get("b.db", tmp_path / "b.db")


@pytest.mark.parametrize("obstore_retries", [True, False])
def test_download_fails_if_object_changes(
    store: dict[str, bytes],
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    obstore_retries: bool,
) -> None:
    def sizes() -> Iterator[int]:
        store["/bucket/b.db"] = CONTENT[::-1]
        yield from (files.PART_BYTES, len(CONTENT), len(CONTENT))

    store["/bucket/b.db"] = CONTENT
    if not obstore_retries:
        request.getfixturevalue("impatient")
    cut_responses(monkeypatch, sizes())
    with pytest.raises(OSError, match="has changed"):
        destination("s3://bucket").get("b.db", tmp_path / "b.db")


def test_upload_stays_within_maximum_number_of_parts(
    store: dict[str, bytes], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(files, "MIN_UPLOAD_PART_BYTES", 1_000)
    monkeypatch.setattr(files, "MAX_UPLOAD_PARTS", 7)
    (tmp_path / "b.db").write_bytes(CONTENT)
    with patch.object(Handler, "do_PUT", autospec=True, side_effect=Handler.do_PUT) as put:
        destination("s3://bucket").put(tmp_path / "b.db", "b.db")
    assert put.call_count == 7
    assert store["/bucket/b.db"] == CONTENT


@pytest.mark.slow
@pytest.mark.usefixtures("impatient")
def test_upload_sends_one_part_at_a_time_after_timeout(
    store: dict[str, bytes], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("AWS_TIMEOUT", "2s")
    monkeypatch.setattr(files, "MIN_UPLOAD_PART_BYTES", 500_000)
    put = Handler.do_PUT

    def congested(handler: Handler) -> None:
        if "upload-0" in handler.path:
            handler.close_connection = True
            handler.rfile.read()  # Wait until the client gives up.
        else:
            put(handler)

    monkeypatch.setattr(Handler, "do_PUT", congested)
    (tmp_path / "b.db").write_bytes(CONTENT)
    destination("s3://bucket").put(tmp_path / "b.db", "new.db")
    assert store["/bucket/new.db"] == CONTENT


@pytest.mark.usefixtures("store")
def test_error_has_reason_of_store_without_credential(monkeypatch: pytest.MonkeyPatch) -> None:
    body = (
        b'<?xml version="1.0"?>\n<Error><Code>ExpiredToken</Code>\n'
        b"<Message>It has expired.</Message><Token-0>hidden</Token-0></Error>"
    )
    monkeypatch.setattr(Handler, "do_GET", lambda handler: handler._respond(400, body))
    with pytest.raises(OSError, match=r"^[^\n]*400.*ExpiredToken: It has expired\.$"):
        destination("s3://bucket").list_files()


@pytest.mark.e2e
@pytest.mark.usefixtures("store")
def test_ctrl_c_ends_download_from_hung_store(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = threading.Event()

    def hang(handler: Handler) -> None:
        asked.set()
        handler.rfile.read()

    monkeypatch.setattr(Handler, "do_GET", hang)
    command = [
        sys.executable,
        "-m",
        "raftsql",
        "restore",
        "s3://bucket/b.db",
        "--url",
        "127.0.0.1:1",
    ]
    with subprocess.Popen(command) as process:
        try:
            assert asked.wait(30)
            process.send_signal(signal.SIGTERM)  # A background job inherits an ignored SIGINT.
            assert process.wait(20) == 128 + signal.SIGINT
        finally:
            process.kill()


@pytest.mark.e2e
def test_backs_up_to_and_restores_from_object_store(
    store: dict[str, bytes], tmp_path: Path
) -> None:
    url = "s3://bucket/daily/b.db.gz"
    with AdminCluster(tmp_path / "nodes", 1) as nodes:
        connection = nodes.connect()
        connection.execute("CREATE TABLE t(a)")
        connection.execute("INSERT INTO t VALUES ('kept')")
        result = nodes.run("backup", url, "--gzip")
        assert result.code == 0, result.err
        assert list(store) == ["/bucket/daily/b.db.gz"]
        second = nodes.run("backup", url, "--gzip")
        assert second.code == 1
        assert "exists" in second.err
        connection.execute("DELETE FROM t")
        result = nodes.run("restore", url, "--yes")
        assert result.code == 0, result.err
        assert connection.execute("SELECT a FROM t").fetchall() == [("kept",)]
        missing = nodes.run("restore", "s3://bucket/daily/missing.db", "--yes")
        assert missing.code == 1
        assert connection.execute("SELECT a FROM t").fetchall() == [("kept",)]


@pytest.mark.e2e
def test_backup_of_corrupted_database_fails(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 1) as nodes:
        connection = nodes.connect()
        connection.execute("CREATE TABLE t(a)")
        connection.executemany("INSERT INTO t VALUES (?)", [("x" * 900,) for _ in range(100)])
        nodes.stop(1)
        corrupt_table(nodes.data(1), "t")
        nodes.start(1)
        nodes.expect_errors(CORRUPTED_DATABASE)
        nodes.node(1).expect_exit(NEEDS_REPLACEMENT)
        nodes.leader()
        result = nodes.run("backup", tmp_path / "b.db")
        assert result.code == 1
        assert "database.db: " in result.err
        assert not (tmp_path / "b.db").exists()


def test_deletes_abandoned_temporary_files(tmp_path: Path) -> None:
    abandoned = tmp_path / ".raftsql-backup-abandoned"
    new = tmp_path / ".raftsql-backup-in-progress"
    abandoned.touch()
    new.touch()
    os.utime(abandoned, (0, 0))
    file = tmp_path / "file"
    file.write_bytes(b"content")
    Directory(tmp_path).put(file, "one.db")
    assert not abandoned.exists()
    assert new.exists()


def test_file_url_requires_absolute_path() -> None:
    for url in ("file://var/backups", "file://backups"):
        with pytest.raises(BackupFileError, match="invalid file URL"):
            destination(url)
    location, name = split_url("file:///x.db")
    assert isinstance(location, Directory)
    assert location.path / name == Path("/x.db")


def test_deletes_temporary_file_after_error(tmp_path: Path) -> None:
    def write_partially() -> None:
        with temporary_file(tmp_path) as path:
            path.write_bytes(b"half")
            raise ValueError("interrupted")

    with pytest.raises(ValueError, match="interrupted"):
        write_partially()
    assert list(tmp_path.iterdir()) == []


def test_publish_renames_file(tmp_path: Path) -> None:
    with temporary_file(tmp_path) as path:
        path.write_bytes(b"whole")
        publish(path, tmp_path / "target")
    assert (tmp_path / "target").read_bytes() == b"whole"
    assert sorted(p.name for p in tmp_path.iterdir()) == ["target"]


@pytest.mark.parametrize("pack", [bytes, gzip.compress, zstd.compress])
def test_reads_compressed_and_plain_files(tmp_path: Path, pack: type[bytes]) -> None:
    path = tmp_path / "file"
    path.write_bytes(pack(b"content"))
    with open_decompressed(path) as (file, _):
        assert file.read() == b"content"
    with decompressed_path(path) as plain:
        assert plain.read_bytes() == b"content"
    assert path.exists()


def test_detects_corrupted_page_and_header(tmp_path: Path) -> None:
    path = tmp_path / "file.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE t(a)")
        connection.executemany("INSERT INTO t VALUES (?)", [("x" * 900,) for _ in range(100)])
        connection.commit()
    assert find_file_corruption(path) == ""
    content = bytearray(path.read_bytes())
    content[3 * 4096 : 4 * 4096] = b"\xaa" * 4096
    path.write_bytes(content)
    assert find_file_corruption(path)
    path.write_bytes(b"no database")
    assert find_file_corruption(path)


@pytest.mark.parametrize("method", METHODS)
def test_reads_compressed_file_unless_it_is_truncated(tmp_path: Path, method: str) -> None:
    content = b"row " * 100_000
    path = tmp_path / "file"
    with path.open("wb") as out, compressed(method, out) as file:
        file.write(content)
    assert path.stat().st_size < len(content) // 10
    with open_decompressed(path) as (file, _):
        assert file.read() == content
    path.write_bytes(path.read_bytes()[:-8])
    with pytest.raises(CompressionError), open_decompressed(path) as (file, _):
        file.read()


@pytest.mark.e2e
def test_python_without_zstd_suggests_gzip() -> None:
    program = (
        "import sys; sys.modules['compression.zstd'] = None\n"
        "from raftsql_common.compression import compressed\n"
        "compressed('zstd', None)"
    )
    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )
    assert "use --gzip" in result.stderr
