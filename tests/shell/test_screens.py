"""Checks the screens in the shell guide against the shell's output on a real cluster.

Each screen follows a `<!-- screen: NAME -->` marker. To regenerate the screens, run
`pytest tests/shell/test_screens.py --rewrite` and review the diff. Values that vary between runs
(times, terms and ports) are replaced with fixed values of the same width.
"""

import re
from collections.abc import Callable, Iterator
from itertools import groupby
from pathlib import Path

import pytest

from tests.shell.test_scripting import run
from tests.support.nodes import STABLE_LEADER, Cluster
from tests.support.ports import consecutive_free_ports
from tests.support.terminal import Terminal

pytestmark = pytest.mark.e2e

DOCUMENT = Path(__file__).parents[2] / "docs/guides/shell.md"
BLOCK = re.compile(
    r"(?P<mark><!-- screen: (?P<name>[\w-]+) -->\n```text\n)(?P<text>.*?)(?=```\n)", re.S
)
BOOKS = (
    "CREATE TABLE author(id INTEGER PRIMARY KEY, name TEXT NOT NULL, born INTEGER);"
    "CREATE TABLE book(id INTEGER PRIMARY KEY, title TEXT, author INTEGER, price REAL);"
    "CREATE INDEX book_by_author ON book(author);"
    "INSERT INTO author VALUES(1, 'Ursula K. Le Guin', 1929), (2, '紫式部', 973);"
    "INSERT INTO book VALUES(1, 'The Dispossessed', 1, 9.5), (2, '源氏物語', 2, NULL),"
    " (3, 'Four Ways to Forgiveness', 1, 7.25);"
)
QUERY = "SELECT title, name, price FROM book JOIN author ON author.id = book.author;"
TAB = "\t"

Screen = Callable[[Terminal], Terminal]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes, with node 3 as the leader."""
    with Cluster(tmp_path_factory.mktemp("screens")) as cluster:
        addresses = [f"127.0.0.1:{port}" for port in consecutive_free_ports(3)]
        flags = (*STABLE_LEADER, "--join", ",".join(addresses), "--bootstrap-expect", "3")
        for address in addresses:
            cluster.node(*flags, address=address)
        cluster.start()
        run(cluster.leader().url, "-c", BOOKS, "-c", ".transfer 3")
        yield cluster


@pytest.fixture
def terminal(cluster: Cluster) -> Iterator[Terminal]:
    first = next(node.address for node in cluster.nodes if node.status()["node_id"] == 1)
    terminal = Terminal(f"raftsql://{first}/", columns=96, lines=26)
    yield terminal.prompted().see("leader: node 3")
    terminal.close()


def _prompt(terminal: Terminal) -> Terminal:
    terminal.enter(QUERY).see("3 rows (")
    terminal.enter("SELECT titel FROM book;").see("^^^^^")
    terminal.enter("BEGIN;").see("raftsql*>")
    return terminal.see("IN TRANSACTION")


def _completion(terminal: Terminal) -> Terminal:
    typed = "SELECT * FROM book AS b JOIN author AS a ON a.id = b."
    return terminal.type(typed).see("price   b")


def _check(terminal: Terminal) -> Terminal:
    terminal.enter(".check INSERT INTO book(price) VALUES(abs(random() % 20))").see("^^^^^^")
    return terminal.enter(".check ATTACH 'other.db' AS other").see("rejected")


def _status(terminal: Terminal) -> Terminal:
    return terminal.enter(".status --watch").see("Ctrl-C to stop")


SCREENS: dict[str, Screen] = {
    "prompt": _prompt,
    "completion": _completion,
    "check": _check,
    "status": _status,
}


def normalize(text: str, cluster: Cluster) -> str:
    """Replace the values that vary between runs with fixed values of the same width."""
    for node in cluster.nodes:
        address, number = node.address, node.status()["node_id"]
        text = text.replace(address, f"127.0.0.1:400{number}")
    text = re.sub(r"\d+\.\d{3} s\b", "0.004 s", text)
    text = re.sub(r"\bterm \d+", "term 3", text)
    lines = [_normalize_row(line.rstrip()) for line in text.splitlines()]
    start = next((k for k, line in enumerate(lines) if line.startswith(("raftsql", "┌"))), 0)
    banner = lines[start].startswith("raftsql ")
    runs = groupby(lines[start + banner :], key=bool)
    shown = [line for filled, run in runs for line in (list(run) if filled else [""])]
    return "\n".join(shown).strip("\n") + "\n"


def _normalize_row(line: str) -> str:
    """Replace the term, applied index, lag and latency in a `.status` row with fixed values."""
    cells = line.split("│")
    if len(cells) != 9 or not cells[1].strip().isdecimal():
        return line
    for column, value in ((4, "3"), (5, "482"), (6, "0"), (7, f"{2.7 * int(cells[1]):.1f}")):
        cells[column] = f" {value:>{len(cells[column]) - 2}} "
    return "│".join(cells)


def _compare(name: str, shown: str, request: pytest.FixtureRequest) -> None:
    document = DOCUMENT.read_text(encoding="utf-8")
    block = next((match for match in BLOCK.finditer(document) if match["name"] == name), None)
    assert block is not None, f"docs/guides/shell.md has no screen {name}"
    if request.config.getoption("rewrite", default=False):
        start, end = block.span("text")
        DOCUMENT.write_text(document[:start] + shown + document[end:], encoding="utf-8")
    else:
        assert shown == block["text"], "pytest tests/shell/test_screens.py --rewrite"


@pytest.mark.parametrize("name", SCREENS)
def test_documented_screen_matches_output(
    name: str, cluster: Cluster, terminal: Terminal, request: pytest.FixtureRequest
) -> None:
    # The last line is drawn last.
    last_line = "Ctrl-C to stop" if name == "status" else "│ linearizable"
    screen = SCREENS[name](terminal).screen_with(last_line)
    _compare(name, normalize(screen, cluster), request)


def test_every_screen_in_guide_is_generated() -> None:
    document = DOCUMENT.read_text(encoding="utf-8")
    names = {block["name"] for block in BLOCK.finditer(document)}
    assert names == {*SCREENS}
    rest = BLOCK.sub("", document)
    assert not re.search(r"[┌│└├]", rest)
    assert "\n    raftsql> " not in rest
