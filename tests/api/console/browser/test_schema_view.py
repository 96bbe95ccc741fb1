"""Browser tests for live tables in the schema view."""

import pytest
from selenium.webdriver.common.keys import Keys

from tests.api.console.browser.chromium import Browser
from tests.api.console.browser.nodes import Consoles

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(300)]

SCROLL_POSITION = "const { scrollTop } = document.querySelector('.detail .grid'); return scrollTop"
ACTIVE = "return document.querySelector('#active-cell')?.textContent"
ACTIVE_ROW = "return document.querySelector('#active-cell')?.parentElement.firstChild.textContent"
RECORD_UPDATES = """
const parse = JSON.parse;
JSON.parse = (text) => {
  const event = parse(text);
  if (event.first) window.newest = event.first[0][1];
  return event;
};
"""
"""A script that records the second cell of the first row in each update.

The value is recorded on arrival, even if the page never displays it.
"""

STREAMS = """
window.streams = [];
window.EventSource = class extends EventSource {
  constructor(url) { super(url); streams.push(this); }
};
"""
"""A script that records every EventSource that the page creates."""
OPEN = """
return streams.filter((each) => each.readyState < 2)
  .map((each) => new URL(each.url).searchParams.get('table'))
"""


@pytest.mark.nightly
def test_live_table_updates_without_disturbing_scroll_or_selection(
    browser: Browser, nodes: Consoles
) -> None:
    rows = ", ".join(f"({number}, 'old')" for number in range(40))
    nodes.execute(f"CREATE TABLE stock(id INTEGER PRIMARY KEY, x); INSERT INTO stock VALUES {rows}")
    page = browser.open(nodes.pages[nodes.follower()], "#schema/stock")
    page.see("40 rows", ".detail .count")
    page.click(".switch input")
    page.find(".detail .grid").send_keys(Keys.END, *[Keys.ARROW_DOWN] * 30)
    # The grid reuses its rows when it draws, so a selection made before the last frame would move.
    page.until(lambda: page.run(ACTIVE_ROW) == "31", "the last key press to be drawn")
    assert page.run(SCROLL_POSITION) > 0
    page.run("getSelection().selectAllChildren(document.querySelector('#active-cell'))")
    position = page.run(SCROLL_POSITION)

    nodes.execute(
        "INSERT INTO stock VALUES (40, 'new'); UPDATE stock SET x = 'newer' WHERE id > 30"
    )
    page.see("41 rows", ".detail .count")
    page.until(lambda: ["31", "newer"] in page.cells(), "the changed row")
    assert (page.run(SCROLL_POSITION), page.run(ACTIVE)) == (position, "old")
    assert page.run("return String(getSelection())") == "old"

    page.press(Keys.ENTER)  # The dialog offers to copy the cell.
    page.find("dialog[open]")
    page.run(RECORD_UPDATES)
    nodes.execute("DELETE FROM stock WHERE id = 40; UPDATE stock SET x = 'newest'")
    page.until(lambda: page.run("return window.newest") == "newest", "the table update")
    assert (page.text(".detail .count"), page.run(ACTIVE)) == ("41 rows", "old")
    page.press(Keys.ESCAPE)
    page.see("40 rows", ".detail .count")
    page.until(lambda: page.run(ACTIVE) == "newest", "the active cell's new value")

    nodes.execute("DROP TABLE stock")
    page.see("Live updates stopped: no such table: stock", "#notices")
    page.see("No such table: stock", ".detail")


@pytest.mark.nightly
def test_table_is_watched_only_while_visible(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[0], "#schema/book")
    page.see("4 rows", ".detail .count")
    page.run(STREAMS)
    page.click(".switch input")
    page.until(lambda: page.run(OPEN) == ["book"], "a stream with the table")
    page.go("#schema/author").until(lambda: page.run(OPEN) == ["author"], "another table")
    page.go("#schema/cheap").until(lambda: page.run(OPEN) == [""], "a view, which is never live")
    page.go("#schema/book").until(lambda: page.run(OPEN) == ["book"], "the table again")
    page.run(
        "document.addEventListener('visibilitychange', () => {"
        " if (document.hidden) streams.hidden = streams.every((each) => each.readyState === 2); })"
    )
    shown = page.driver.current_window_handle
    page.tab(nodes.pages[0])
    page.switch_to(shown).until(lambda: page.run(OPEN) == ["book"], "the visible tab to reconnect")
    assert page.run("return streams.hidden")
    page.go("#cluster").until(lambda: page.run(OPEN) == [""], "a stream without the table")
