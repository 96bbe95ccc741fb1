"""Run the examples in docs/guides/http.md, for each language whose tools are available."""

import os
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.api.http.client import Client
from tests.docs.markdown import ROOT, blocks
from tests.support.nodes import Node
from tests.support.ports import free_port

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1800), pytest.mark.nightly]

ADDRESS = "127.0.0.1:8001"
"""The node address that the examples use."""


class Language(NamedTuple):
    """The source file and the commands for running an example in one language."""

    file: str
    prepare: tuple[str, ...]
    """The commands that install the example's dependencies."""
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
def test_example_writes_expected_row(kind: str, tmp_path: Path) -> None:
    language = LANGUAGES[kind]
    tool = language.run.partition(" ")[0]
    if shutil.which(tool) is None:
        pytest.skip(f"{tool} is not installed")
    program = next(
        block.text for block in blocks(ROOT / "docs/guides/http.md") if block.kind == kind
    )
    directory, address = tmp_path / "program", f"127.0.0.1:{free_port()}"
    directory.mkdir()
    for command in language.prepare:
        # Write it each time, because `go mod tidy` reads the file and `cargo init` creates one.
        _write(directory / language.file, program.replace(ADDRESS, address))
        result = _run(command, directory)
        assert result.returncode == 0, f"{command}: {result.stderr}"
    _write(directory / language.file, program.replace(ADDRESS, address))
    node = Node(tmp_path / "node", "--http", address, "--http-sql").start()
    try:
        node.wait_until_ready()
        client = Client(address)
        client.query("CREATE TABLE book(id INTEGER PRIMARY KEY, title TEXT, price REAL)")
        result = _run(language.run, directory)
        assert result.returncode == 0, result.stderr
        assert client.rows("SELECT title, price FROM book") == [["Kindred", 8.0]]
    finally:
        node.close()


def _write(file: Path, program: str) -> None:
    file.parent.mkdir(exist_ok=True)
    file.write_text(program)


def _run(command: str, directory: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command.split(), cwd=directory, env=os.environ, capture_output=True, text=True, check=False
    )
