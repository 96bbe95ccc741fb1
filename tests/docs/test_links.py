"""Checks that links in the documentation point to existing files and headings."""

from pathlib import Path

import pytest

from tests.docs.markdown import ROOT, anchors, links, name_of, pages

ALL_PAGES = [*pages(), *sorted((ROOT / "docs/decisions").glob("*.md"))]


def link_error(page: Path, target: str) -> str:
    """Return the reason that a link is broken, or an empty string if the link is valid."""
    path, _, anchor = target.partition("#")
    path_on_disk = (page.parent / path).resolve() if path else page
    if not path_on_disk.exists():
        return f"{target}: no such file"
    if not path_on_disk.is_relative_to(ROOT):
        return f"{target}: outside the repository"
    if anchor and path_on_disk.suffix == ".md" and anchor not in anchors(path_on_disk):
        return f"{target}: {name_of(path_on_disk)} has no such heading"
    return ""


@pytest.mark.parametrize("page", ALL_PAGES, ids=name_of)
def test_internal_links_are_valid(page: Path) -> None:
    internal = [target for target in links(page) if "://" not in target]
    assert [error for target in internal if (error := link_error(page, target))] == []


def test_detects_broken_links() -> None:
    page = ROOT / "README.md"
    assert "no such file" in link_error(page, "docs/absent.md")
    assert "no such heading" in link_error(page, "docs/guides/driver.md#absent")
    assert "outside the repository" in link_error(page, "../../")
    assert link_error(page, "docs/guides/driver.md#pipelines") == ""


def test_every_page_is_reachable_from_readme() -> None:
    reached, pending = set(), [ROOT / "README.md"]
    while pending:
        page = pending.pop()
        if page in reached or page.suffix != ".md" or not page.is_file():
            continue
        reached.add(page)
        pending += [
            (page.parent / target.partition("#")[0]).resolve()
            for target in links(page)
            if "://" not in target
        ]
    assert [name_of(page) for page in pages() if page not in reached] == []


def test_decision_index_is_complete() -> None:
    directory = ROOT / "docs" / "decisions"
    listed = set(links(directory / "README.md"))
    assert [page.name for page in directory.glob("[0-9]*.md") if page.name not in listed] == []
