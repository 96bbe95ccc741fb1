"""The programs in docs/guides/http.md, run where their language is installed and its packages are had."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from benchmarks.ports import free_port
from tests.docs.markdown import ROOT, blocks
from tests.http.client import Client
from tests.nodes import Node

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800)]

ADDRESS = "127.0.0.1:8001"
"""Of the node on the page."""


class Language(NamedTuple):
    """How a program is run."""

    file: str
    prepare: tuple[str, ...]
    """Commands that get its packages."""
    run: str


LANGUAGES = {
    "ts": Language("main.mjs", ("npm install @libsql/client",), "node main.mjs"),
    "js": Language("main.mjs", ("npm install @libsql/client drizzle-orm",), "node main.mjs"),
    "go": Language("main.go", ("go mod init quickstart", "go mod tidy"), "go run ."),
    "rust": Language(
        "src/main.rs",
        (
            "cargo init --name quickstart",
            "cargo add libsql --no-default-features --features remote,tls",
            "cargo add tokio --features full",
            "cargo fetch",
        ),
        "cargo run --quiet",
    ),
}


@pytest.mark.parametrize("kind", LANGUAGES)
def test_a_quickstart_does_what_it_says(kind: str, tmp_path: Path) -> None:
    language = LANGUAGES[kind]
    tool = language.run.partition(" ")[0]
    if kind in ("go", "rust") and "QUICKSTARTS" not in os.environ:
        pytest.skip("building its packages takes minutes: make test-quickstarts")
    if shutil.which(tool) is None:
        pytest.skip(f"{tool} is not installed")
    program = next(one.text for one in blocks(ROOT / "docs/guides/http.md") if one.kind == kind)
    folder, address = tmp_path / "program", f"127.0.0.1:{free_port()}"
    folder.mkdir()
    for command in language.prepare:
        # `go mod tidy` reads the program, and `cargo init` brings one of its own.
        _write(folder / language.file, program.replace(ADDRESS, address))
        done = _run(command, folder)
        if done.returncode:
            pytest.skip(f"{command}: {done.stderr[-500:]}")
    _write(folder / language.file, program.replace(ADDRESS, address))
    node = Node(tmp_path / "node", "--http", address, "--http-sql").start()
    try:
        node.serves()
        client = Client(address)
        client.query("CREATE TABLE book(id INTEGER PRIMARY KEY, title TEXT, price REAL)")
        done = _run(language.run, folder)
        assert done.returncode == 0, done.stderr
        assert client.rows("SELECT title, price FROM book") == [["Kindred", 8.0]]
    finally:
        node.end()


def _write(file: Path, program: str) -> None:
    file.parent.mkdir(exist_ok=True)
    file.write_text(program)


def _run(command: str, folder: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command.split(), cwd=folder, env=os.environ, capture_output=True, text=True, check=False
    )
