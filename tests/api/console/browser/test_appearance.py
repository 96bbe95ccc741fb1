"""Appearance and accessibility of the views, and the screenshots in docs/guides/console.md.

Run this file with `--rewrite` to regenerate the screenshots. Font rendering differs between
machines, so the tests don't compare pixels. The tests only check that each view shows the expected
content and has a screenshot.
"""

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from selenium.webdriver.common.keys import Keys

import raftsql
from raftsql_proto import admin_pb2
from tests.api.console.browser.chromium import NARROW, PHONE, Browser
from tests.api.console.browser.nodes import Consoles
from tests.support.nodes import call_admin
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.nightly]

DOCUMENT = Path(__file__).parents[4] / "docs/guides/console.md"
SCREENSHOTS = DOCUMENT.parents[1] / "images" / "console"
MAX_SCREENSHOT_BYTES = 200_000
SAMPLES_SECONDS = 150.0
"""Timeout in seconds for collecting 20 chart samples. Samples normally arrive once per second."""
CLIENTS = 32
QUERY = (
    "-- what there is to read, and by whom\n"
    "SELECT title, name AS author, price, cover\n"
    "FROM book JOIN author ON author.id = book.author\nORDER BY title"
)


@contextmanager
def load(nodes: Consoles) -> Iterator[None]:
    """Run concurrent reads and writes for the duration of the block."""
    stop = threading.Event()

    def work() -> None:
        connection = raftsql.connect(nodes.url, autocommit=True, timeout=20)
        with suppress(raftsql.Error):
            while not stop.is_set():
                connection.execute("INSERT INTO diary(what) VALUES ('busy')")
                connection.execute("SELECT count(*) FROM book").fetchall()
        connection.close()

    threads = [threading.Thread(target=work) for _ in range(CLIENTS)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def _cluster(page: Browser, nodes: Consoles) -> None:
    page.open(nodes.pages[nodes.follower()])
    page.see("is the leader in term", "#headline")
    page.until(lambda: _samples(page) > 2, "some samples")
    page.action(f"Make node {nodes.number(nodes.follower())} leader")
    page.click("dialog[open] button.strong")
    page.until(
        lambda: page.run("return document.querySelectorAll('.leadership').length") > 1,
        "another leader",
    )
    page.run("document.getElementById('notices').replaceChildren()")


def _busy_cluster(page: Browser, nodes: Consoles) -> None:
    """Show the cluster view under load, so that the charts in the screenshot have data."""
    with load(nodes):
        _cluster(page, nodes)
        page.until(lambda: _samples(page) > 22, "more samples", SAMPLES_SECONDS)


def _samples(page: Browser) -> int:
    line = "return document.querySelector('.plot .line0').getAttribute('d') ?? ''"
    return str(page.run(line)).count("L") + 1


def _action(page: Browser, nodes: Consoles) -> None:
    page.open(nodes.pages[0]).see("is the leader in term", "#headline")
    page.action(f"Remove node {nodes.number(nodes.follower())}")
    page.find("dialog[open]")


def _sql(page: Browser, nodes: Consoles) -> None:
    page.open(nodes.pages[0], "#sql").run_sql(QUERY)
    page.until(lambda: len(page.cells()) == 4, "four rows")
    page.see("needs to be replicated", ".validation")


def _error(page: Browser, nodes: Consoles) -> None:
    page.open(nodes.pages[0], "#sql").run_sql("SELECT id,\n  titel\nFROM book")
    page.find("#error-location")


def _validation(page: Browser, nodes: Consoles) -> None:
    page.open(nodes.pages[0], "#sql")
    page.write(
        "INSERT INTO diary(what) VALUES ('number ' || random() % 20);\nVACUUM INTO 'copy.db'"
    )
    page.see("Instead, ", ".validation")


def _plan(page: Browser, nodes: Consoles) -> None:
    page.open(nodes.pages[0], "#sql")
    page.write(
        "SELECT name, books FROM author\n"
        "JOIN (SELECT author, count(*) AS books FROM book GROUP BY author)\n"
        "  ON author = author.id\nORDER BY name"
    )
    page.press(Keys.CONTROL, Keys.SHIFT, "e")
    page.see("QUERY PLAN", ".plan")


def _completion(page: Browser, nodes: Consoles) -> None:
    page.open(nodes.pages[0], "#sql")
    page.until(lambda: page.run("return document.querySelector('.tables li')"), "the tables")
    page.find("#sql").send_keys("SELECT * FROM book AS b JOIN author AS a ON a.id = b.")
    page.see("price", ".suggestions")
    page.see("book", ".suggestions")


def _transaction(page: Browser, nodes: Consoles) -> None:
    page.open(nodes.pages[0], "#sql")
    page.button("Begin")
    page.see("in transaction", ".transaction")
    sql = "UPDATE book SET price = :price WHERE price IS NULL RETURNING title, price"
    field = page.write(sql)
    page.find(".parameter input").send_keys("12.5")
    field.send_keys(Keys.CONTROL, Keys.ENTER)
    page.wait_until_done()
    page.until(lambda: page.cells() == [["Λυσιστράτη", "12.5"]], "the changed row")


def _schema(page: Browser, nodes: Consoles) -> None:
    page.open(nodes.pages[0], "#schema/book")
    page.see("book_added", ".detail")
    page.until(lambda: len(page.cells()) == 4, "the first rows")
    page.see("4 rows", ".detail .count")


def _statements(page: Browser, nodes: Consoles) -> None:
    call_admin(nodes.url, "ResetStatements", admin_pb2.ResetStatementsRequest())
    with raftsql.connect(nodes.url) as connection:
        connection.execute("SELECT title, author FROM book WHERE price < 20").fetchall()
        for author in range(200):
            connection.execute("SELECT name FROM author WHERE id = ?", (author % 3,)).fetchall()
        connection.execute("UPDATE book SET price = 12 WHERE id = 1")
        page.open(nodes.pages[0], "#statements").see("holding lock", "#activity")
        page.see("scans all of book", "#statistics")
        connection.rollback()


def _keys(page: Browser, nodes: Consoles) -> None:
    page.open(nodes.pages[0]).see("is the leader in term", "#headline")
    page.press("?")
    page.find("dialog.keys")


def _dark(view: Callable[[Browser, Consoles], None]) -> Callable[[Browser, Consoles], None]:
    def shown(page: Browser, nodes: Consoles) -> None:
        page.color_scheme("dark")
        view(page, nodes)

    return shown


def _phone(view: Callable[[Browser, Consoles], None]) -> Callable[[Browser, Consoles], None]:
    def shown(page: Browser, nodes: Consoles) -> None:
        page.size(*PHONE)
        view(page, nodes)

    return shown


VIEWS: dict[str, Callable[[Browser, Consoles], None]] = {
    "cluster": _cluster,
    "action": _dark(_action),
    "sql": _sql,
    "sql-dark": _dark(_sql),
    "error": _error,
    "validation": _validation,
    "plan": _plan,
    "completion": _completion,
    "transaction": _transaction,
    "schema": _schema,
    "statements": _statements,
    "keys": _dark(_keys),
    "phone-cluster": _phone(
        lambda page, nodes: page.open(nodes.pages[0]).see("reachable") and None
    ),
    "phone-sql": _phone(_sql),
}


@pytest.mark.parametrize("name", VIEWS)
def test_view_renders_and_has_screenshot(
    name: str, browser: Browser, nodes: Consoles, request: pytest.FixtureRequest
) -> None:
    rewrite = request.config.getoption("rewrite", default=False)
    view = _busy_cluster if rewrite and name == "cluster" else VIEWS[name]
    view(browser, nodes)
    assert browser.horizontal_overflow() <= 0
    screenshot = SCREENSHOTS / f"{name}.png"
    if rewrite:
        SCREENSHOTS.mkdir(exist_ok=True)
        browser.screenshot(screenshot)
    assert f"](../images/console/{name}.png)" in DOCUMENT.read_text()
    assert 5_000 < screenshot.stat().st_size < MAX_SCREENSHOT_BYTES
    if name == "transaction":
        browser.button("Roll back")
        browser.see("no transaction", ".transaction")


def test_no_unused_screenshots() -> None:
    named = set(re.findall(r"\]\(\.\./images/console/([\w-]+)\.png\)", DOCUMENT.read_text()))
    assert named == {path.stem for path in SCREENSHOTS.glob("*.png")} == {*VIEWS}


@pytest.mark.parametrize("size", [PHONE, NARROW])
@pytest.mark.parametrize("view", ["#cluster", "#sql", "#schema/book", "#statements"])
def test_no_horizontal_overflow_on_phone(
    view: str, size: tuple[int, int], browser: Browser, nodes: Consoles
) -> None:
    browser.size(*size)
    browser.open(nodes.pages[0], view).see("node" if view == "#cluster" else "", "main")
    browser.find("main .view")
    assert browser.horizontal_overflow() <= 0
    if view == "#sql":
        browser.run_sql("SELECT 'a wide one: ' || hex(zeroblob(300)), * FROM book, author")
        browser.until(browser.cells, "rows")
        assert browser.horizontal_overflow() <= 0


@pytest.mark.parametrize("view", ["#cluster", "#sql", "#schema/book", "#statements"])
def test_every_control_has_accessible_name(view: str, browser: Browser, nodes: Consoles) -> None:
    browser.open(nodes.pages[0], view).find("main .view")
    browser.until(lambda: browser.run("return document.querySelector('.tables li')"), "the tables")
    browser.cdp("Accessibility.enable")
    tree = browser.cdp("Accessibility.getFullAXTree")["nodes"]
    roles = {"button", "textbox", "combobox", "link", "searchbox", "grid", "dialog", "img"}
    controls = [node for node in tree if node.get("role", {}).get("value") in roles]
    assert len(controls) > 5
    assert [node for node in controls if not node.get("name", {}).get("value")] == []


def test_views_are_reachable_by_keyboard(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[0])
    page.see("is the leader in term", "#headline")
    page.press("2")
    page.find("#sql")
    page.until(lambda: page.run("return document.querySelector('.tables li')"), "the tables")
    page.press(Keys.CONTROL, "k")
    page.find("dialog.jump input").send_keys("diary", Keys.ENTER)
    page.see("diary", ".detail h1")
    page.press("1")
    page.find("#headline")
    page.press("?")
    page.see("Run the selection", "dialog.keys")


def test_theme_persists_after_reload(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[0])
    page.see("is the leader in term", "#headline")
    background = "return getComputedStyle(document.body).backgroundColor"
    light = page.run(background)
    page.click("#theme")
    page.click("#theme")
    wait_until(lambda: page.run(background) != light, "the dark theme")
    page.driver.refresh()
    page.see("is the leader in term", "#headline")
    assert page.run(background) != light
