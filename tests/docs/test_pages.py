"""Runs the code blocks of every documentation page against real nodes.

skipped.py lists the blocks that are not run, each with a reason.
"""

import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

import raftsql
from tests.docs.markdown import ROOT, Block, blocks, name_of, pages
from tests.docs.scenarios import SETUP, STARTS_OWN_NODES
from tests.docs.session import PROGRAMS, Session, logical_lines
from tests.docs.skipped import SKIPPED
from tests.support.nodes import NO_ELECTIONS, Cluster
from tests.support.ports import consecutive_free_ports

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

CHECKED_ELSEWHERE = ("screen",)
"""Markers of the blocks that tests/shell/test_screens.py checks."""
STARTS_NODES = re.compile(r"^(?:\$ )?raftsql (?:up|serve)\b(?!:|.*--print-config)", re.MULTILINE)
STATIC = ("toml", "text", "plain", "sql", "json", "proto", "http")


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A three-node cluster for the pages that don't start their own."""
    with Cluster(tmp_path_factory.mktemp("nodes")) as cluster:
        addresses = [f"127.0.0.1:{port}" for port in consecutive_free_ports(3)]
        cluster.node(*NO_ELECTIONS, address=addresses[0]).start().wait_until_ready()
        for address in addresses[1:]:  # One at a time, so that the node IDs follow the ports.
            node = cluster.node(*NO_ELECTIONS, "--join", addresses[0], address=address)
            node.start().wait_until_ready()
        cluster.start()
        yield cluster


def drop_all(url: str) -> None:
    """Drop the tables and views that the previous page created."""
    with raftsql.connect(url, autocommit=True) as connection:
        connection.execute("PRAGMA foreign_keys = OFF")
        objects = connection.execute(
            "SELECT type, name FROM sqlite_schema WHERE type IN ('table', 'view') "
            "AND name NOT LIKE 'sqlite%' AND sql NOT LIKE 'CREATE TABLE ''%'"
        ).fetchall()
        for kind, name in objects:
            connection.execute(f'DROP {kind} IF EXISTS "{name}"')
        connection.close()


def is_skipped(block: Block, text: str) -> bool:
    """Return whether SKIPPED lists this block or command."""
    page = name_of(block.page)
    return any(name in (page, "*") and text.startswith(prefix) for name, prefix in SKIPPED)


def is_runnable(block: Block) -> bool:
    """Return whether the block is code to run, a file to save, or output to compare."""
    if block.kind in ("python", "console", "sh") or block.marker.startswith("file: "):
        return True
    if block.marker in ("output", "output: sample", "prompt"):
        return True
    return block.kind == "indented" and _first_word(block.text) in PROGRAMS


def _first_word(text: str) -> str:
    line = next((line for line in text.splitlines() if not line.startswith("#")), "")
    return line.partition(" ")[0]


def parts(block: Block) -> Iterator[Block]:
    """Yield each command of a shell block separately, or any other block unchanged."""
    if block.kind in ("sh", "indented"):
        for line in logical_lines(block.text):
            yield Block(block.page, block.line, "sh", line)
    else:
        yield block


def _page_params() -> list[Any]:
    """Return the pages as test parameters.

    The README is a smoke test. Pages that start their own clusters or take several seconds are
    marked as slow.
    """
    slow = [name for name, setup in SETUP.items() if setup in STARTS_OWN_NODES]
    slow += [name for name in map(name_of, pages()) if name.startswith("docs/operations/")]
    slow += [f"docs/guides/{name}.md" for name in ("databases", "grpc", "recipes")]
    marks = dict.fromkeys([*slow, "docs/concepts/reliability.md"], pytest.mark.slow)
    marks["README.md"] = pytest.mark.smoke
    return [pytest.param(page, marks=marks.get(name_of(page), ())) for page in pages()]


@pytest.mark.parametrize("page", _page_params(), ids=map(name_of, pages()))
def test_page_examples_run(
    page: Path, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> None:
    runnable = [block for block in blocks(page) if is_runnable(block)]
    if not runnable:
        pytest.skip("the page has no runnable blocks")
    # With a long user name, `tmp_path` would be too long for the nodes' Unix sockets.
    session = _session(page, tmp_path_factory.mktemp("page"), request)
    try:
        for block in runnable:
            if not is_skipped(block, block.text):
                for part in parts(block):
                    _run_part(session, part)
    finally:
        session.end()


@pytest.mark.smoke
def test_readme_example_runs_on_followers(
    shared: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """A follower applies a write after it is acknowledged, so a stale read could miss the table."""
    example = [block for block in blocks(ROOT / "README.md") if block.kind == "python"]
    leader = shared.leader()
    for follower in [node for node in shared.nodes if node is not leader] * 5:
        drop_all(shared.url)
        session = Session(tmp_path_factory.mktemp("page"), [follower.address])
        try:
            for block in example:
                session.run_block(block)
        finally:
            session.end()
        assert session.names["people"] == [(1, "Ada")]


def _session(page: Path, directory: Path, request: pytest.FixtureRequest) -> Session:
    lines = [block for block in blocks(page) if not is_skipped(block, block.text)]
    setup = SETUP.get(name_of(page), id)
    if setup in STARTS_OWN_NODES or any(STARTS_NODES.search(block.text) for block in lines):
        session = Session(directory)
    else:
        cluster: Cluster = request.getfixturevalue("shared")
        drop_all(cluster.url)
        session = Session(directory, [node.address for node in cluster.nodes])
    for block in blocks(page):
        if block.marker.startswith("file: "):
            session.run_block(block)
    setup(session)
    return session


def _run_part(session: Session, part: Block) -> None:
    try:
        if is_skipped(part, part.text):
            return
        if part.kind == "sh" and (check := static_check(part.text)):
            check(part.text)
        else:
            session.run_block(part)
    except BaseException as error:
        error.add_note(f"at {part.location}")
        raise


def static_check(line: str) -> Callable[[str], None] | None:
    """Return a quick check that replaces a command that is too slow to run.

    Return None if the command can run normally.
    """
    if line.startswith("make "):
        return _check_make_target
    return _check_flags if line.startswith("python -m ") else None


def _check_make_target(line: str) -> None:
    words = shlex.split(line, comments=True)
    result = subprocess.run(
        [words[0], "-n", *words[1:]], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr


@cache
def _help(module: str) -> str:
    result = subprocess.run(
        [sys.executable, "-m", module, "--help"],
        cwd=ROOT, capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    return result.stdout + _source(module)


def _source(module: str) -> str:
    """Return a module's source code, or the source of `__main__.py` for a package."""
    path = ROOT / module.replace(".", "/")
    return (path / "__main__.py" if path.is_dir() else path.with_suffix(".py")).read_text()


def _check_flags(line: str) -> None:
    words = shlex.split(line, comments=True)
    help_text = _help(words[2])
    assert [word for word in words[3:] if word.startswith("--") and word not in help_text] == []


def test_every_block_is_run_or_skipped() -> None:
    untested = [
        f"{block.location}: {block.text.splitlines()[0]}"
        for page in pages()
        for block in blocks(page)
        if not is_runnable(block)
        and block.kind not in STATIC
        and not block.marker.startswith(CHECKED_ELSEWHERE)
        and not is_skipped(block, block.text)
    ]
    assert untested == [], "give these blocks a language, or list them in skipped.py"


def test_skip_list_has_no_stale_entries() -> None:
    texts: dict[str, list[str]] = {}
    for page in pages():
        for block in blocks(page):
            for name in (name_of(page), "*"):
                texts.setdefault(name, []).extend([block.text, *logical_lines(block.text)])
    stale = [
        (name, prefix)
        for name, prefix in SKIPPED
        if not any(text.startswith(prefix) for text in texts[name])
    ]
    assert stale == []
