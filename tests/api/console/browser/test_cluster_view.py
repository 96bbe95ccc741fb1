"""Browser tests of the cluster view during node failures and admin actions."""

import sqlite3
from pathlib import Path

import pytest
from selenium.webdriver.common.keys import Keys

from tests.api.console.browser.chromium import PHONE, UNKNOWN, Browser
from tests.api.console.browser.nodes import Consoles
from tests.support.archive import archive_flags
from tests.support.nodes import wait_until_archived
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(300)]


def role(page: Browser, number: int) -> str:
    """Return the role that the page shows for a node."""
    return page.text(f"tr[data-node='{number}'] .role")


@pytest.mark.nightly
def test_shows_members_with_live_values(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[1])
    leader = nodes.number(nodes.leader())
    page.see(f"Node {leader} is the leader in term ")
    page.until(lambda: [role(page, n) for n in (1, 2, 3)].count("follower") == 2, "two followers")
    page.see("All 3 members are reachable. The cluster can tolerate 1 node failure.")
    applied = "tr[data-node='1'] [data-label=Applied]"
    before = page.text(applied)
    nodes.execute("INSERT INTO diary(what) VALUES ('seen')")
    page.until(lambda: page.text(applied) != before, "the entry on the page")
    for label in ("Disk", "Memory", "Version"):
        assert page.text(f"tr[data-node='3'] [data-label={label}]") != UNKNOWN


@pytest.mark.nightly
def test_charts_follow_load(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[nodes.leader()])
    page.see("is the leader in term")
    line = "return document.querySelector('.plot .line0').getAttribute('d')?.length ?? 0"
    for number in range(200):
        nodes.execute(f"INSERT INTO diary(what) VALUES ('{number}')")
        if page.text(".plot .value b") not in (UNKNOWN, "0"):
            break
    page.until(lambda: page.run(line) > 20, "a line of several samples")


@pytest.fixture
def cluster(nodes: Consoles) -> Consoles:
    """The shared cluster. Any node that the test kills is restarted afterward."""
    yield nodes  # type: ignore[misc]
    for index, node in enumerate(nodes.nodes):
        if node.process is None:
            nodes.restart(index)


@pytest.mark.nightly
def test_shows_leader_failure_and_new_leader(browser: Browser, cluster: Consoles) -> None:
    old, watched = cluster.leader(), cluster.follower()
    page = browser.open(cluster.pages[watched])
    number = cluster.number(old)
    page.see(f"Node {number} is the leader in term ")
    cluster.nodes[old].kill()
    others = [node for node in cluster.nodes if node.process is not None]
    wait_until(lambda: any(node.is_leader() for node in others), "a new leader")
    page.until(
        lambda: (
            "is the leader" in (text := page.text("#headline")) and f"Node {number} " not in text
        ),
        "the new leader",
    )
    page.until(lambda: role(page, number) == "unreachable", "the old leader to be unreachable")
    page.see(f"Node {number} is unreachable. If another voter fails, writes will stop.")
    page.see("is the leader in term", ".timeline")
    cluster.restart(old)
    page.until(lambda: role(page, number) == "follower", "the old leader to rejoin")


@pytest.mark.nightly
def test_reports_lost_connection_and_reconnects(browser: Browser, cluster: Consoles) -> None:
    index = cluster.follower()
    page = browser.open(cluster.pages[index])
    page.see("is the leader in term", "#headline")
    page.go("#sql").write("SELECT 'not lost'")
    cluster.nodes[index].kill()
    page.see("has not responded since", "#banner")
    page.until(
        lambda: page.run("return document.querySelector('#banner a')?.href"),
        "a link to another node",
    )
    page.find("#sql").send_keys(Keys.CONTROL, Keys.ENTER)
    page.see("no response", ".result-error")
    cluster.restart(index)
    page.until(lambda: page.text("#banner") == "", "the page to reconnect")
    page.find("#sql").send_keys(Keys.CONTROL, Keys.ENTER)
    page.wait_until_done()
    page.rows([["not lost"]])


@pytest.mark.nightly
def test_every_action_asks_for_confirmation(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[0])
    page.see("is the leader in term")
    page.find(".timeline [data-kind]")
    acted = "return document.querySelectorAll('.timeline [data-kind=transfer]').length"
    before = page.run(acted)
    follower = nodes.number(nodes.follower())
    for action in (
        f"Make node {follower} leader",
        f"Remove node {follower}",
        "Add member",
        "Compact",
        "Verify",
        "Backup",
    ):
        page.action(action)
        assert page.find("dialog[open] p").text
        page.press(Keys.ESCAPE)
        page.until(lambda: page.shown("dialog[open]") is None, "the dialog to close")
    assert page.run(acted) == before
    assert len(nodes.nodes[0].status()["members"]) == 3


@pytest.mark.nightly
def test_transfers_leadership(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[0])
    page.see("is the leader in term")
    to = nodes.number(nodes.follower())
    page.action(f"Make node {to} leader")
    page.button("Transfer leadership")
    page.see(f"Node {to} is the leader in term ", "#headline")
    page.see("node", "#notices")


@pytest.mark.nightly
def test_verify_and_compact_actions(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[0])
    page.see("is the leader in term")
    page.click("[data-action=Verify]")
    page.button("Verify replicas")
    page.see("all nodes are equal", "#notices")
    page.click("[data-action=Compact]")
    page.button("Compact the log")
    page.see("compacted", "#notices")


@pytest.mark.nightly
def test_downloads_backup(browser: Browser, nodes: Consoles) -> None:
    for old in browser.downloads.iterdir():
        old.unlink()
    page = browser.open(nodes.pages[0])
    page.see("is the leader in term")
    page.click("[data-action=Backup]")
    page.button("Download a backup")
    path = page.until(lambda: next(iter(page.downloads.glob("*.db")), None), "the backup")
    with sqlite3.connect(path) as database:
        assert database.execute("SELECT count(*) FROM author").fetchone() == (3,)
    database.close()


@pytest.mark.nightly
def test_archive_lists_writes_with_restore_commands(browser: Browser, tmp_path: Path) -> None:
    flags = archive_flags(tmp_path)
    nodes = Consoles(tmp_path, 1, *flags)
    try:
        wait_until_archived(nodes.nodes[0].status)  # The writes must follow the base backup.
        nodes.execute("CREATE TABLE customers(name); CREATE TABLE other(x)")
        nodes.execute("DELETE FROM customers")
        nodes.execute("DELETE FROM other")
        page = browser.open(nodes.pages[0])
        page.see("is the leader in term")
        page.click("[data-action=Archive]")
        page.find("dialog input").send_keys("customers")

        def is_listed() -> bool:
            page.button("Show")
            page.see("restorable from entry ", "dialog")
            return "DELETE FROM customers" in page.text("dialog")

        page.until(is_listed, "the write in the archive")
        page.see("CREATE TABLE customers(name)", "dialog")
        assert "other" not in page.text("dialog table")
        entry = int(page.text("dialog tbody tr:first-child td"))
        page.click("dialog summary")
        page.see(f"raftsql branch before --entry {entry - 1}", "dialog")
        page.see(f"raftsql restore --entry {entry - 1}", "dialog")
        browser.size(*PHONE)
        assert browser.horizontal_overflow() <= 0
    finally:
        nodes.end()
