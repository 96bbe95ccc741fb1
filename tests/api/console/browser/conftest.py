"""Fixtures for a browser and a cluster.

Tests share the browser and the cluster, because each takes seconds to start.
"""

from collections.abc import Iterator

import pytest

from tests.api.console.browser.chromium import Browser, need_chromium
from tests.api.console.browser.nodes import Consoles
from tests.support.network_lock import stable_network

LIBRARY = """
CREATE TABLE author(id INTEGER PRIMARY KEY, name TEXT NOT NULL, born INTEGER);
CREATE TABLE book(
  id INTEGER PRIMARY KEY,
  title TEXT NOT NULL,
  author INTEGER NOT NULL REFERENCES author,
  price REAL DEFAULT 9.5,
  cover BLOB
);
CREATE INDEX book_by_author ON book(author);
CREATE VIEW cheap AS SELECT title, price FROM book WHERE price < 8;
CREATE TABLE diary(at TEXT DEFAULT CURRENT_TIMESTAMP, what TEXT);
CREATE TRIGGER book_added AFTER INSERT ON book BEGIN
  INSERT INTO diary(what) VALUES ('added ' || new.title);
END;
INSERT INTO author VALUES (1, 'Ursula K. Le Guin', 1929), (2, 'Stanisław Lem', 1921),
  (3, 'Αριστοφάνης', -446);
INSERT INTO book(title, author, price, cover) VALUES
  ('The Dispossessed', 1, 9.5, x'ffd8ffe000104a46'), ('Solaris', 2, 8.0, NULL),
  ('Λυσιστράτη', 3, NULL, NULL), ('Four Ways to Forgiveness', 1, 7.25, NULL);
"""


@pytest.fixture(scope="package")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    """The browser instance that all tests share."""
    need_chromium()
    browser = Browser(tmp_path_factory.mktemp("chromium"))
    yield browser
    browser.quit()


@pytest.fixture
def browser(chromium: Browser) -> Iterator[Browser]:
    """The shared browser, reset for this test. The test fails if the browser logs an exception
    or a Content Security Policy violation."""
    with stable_network():
        chromium.reset()
        yield chromium
    logged = [entry for entry in chromium.logged_errors() if "favicon" not in entry]
    policy = [entry for entry in logged if "Content Security Policy" in entry]
    errors = [entry for entry in logged if "Uncaught" in entry or "TypeError" in entry]
    assert not policy + errors


@pytest.fixture(scope="package")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Consoles]:
    """A three-node cluster with the LIBRARY schema and data."""
    need_chromium()
    consoles = Consoles(tmp_path_factory.mktemp("consoles"))
    try:
        consoles.execute(LIBRARY)
        yield consoles
    finally:
        consoles.end()
