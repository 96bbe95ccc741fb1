"""Checks that the documentation site builds in strict mode and is self-contained."""

import os
import re
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path

import pytest

from tests.docs.markdown import ROOT, pages

pytest.importorskip("material", reason="the docs dependency group is not installed")
pytestmark = [pytest.mark.slow, pytest.mark.e2e]

RESOURCE_ATTRIBUTES = {
    "script": "src",
    "img": "src",
    "iframe": "src",
    "source": "src",
    "link": "href",
}
"""The tags that make a browser load a resource, and the attribute that holds its URL."""


class ParsedPage(HTMLParser):
    """The anchors, links and loaded resources of an HTML page."""

    def __init__(self, page: Path) -> None:
        super().__init__()
        self.anchors: set[str] = {""}
        self.links: list[str] = []
        self.resources: list[str] = []
        self.feed(page.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        self.anchors.add(attributes.get("id") or "")
        if tag == "a" and attributes.get("href"):
            self.links.append(str(attributes["href"]))
        if (
            tag in RESOURCE_ATTRIBUTES
            and attributes.get("rel") != "canonical"
            and attributes.get(RESOURCE_ATTRIBUTES[tag])
        ):
            self.resources.append(str(attributes[RESOURCE_ATTRIBUTES[tag]]))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> dict[Path, ParsedPage]:
    directory = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet"]
    result = subprocess.run(
        [*command, "--site-dir", str(directory)],
        cwd=ROOT, env={**os.environ, "NO_MKDOCS_2_WARNING": "1"}, capture_output=True, text=True,
        check=False, timeout=110,
    )  # fmt: skip
    assert (result.returncode, result.stderr) == (0, "")
    return {page: ParsedPage(page) for page in directory.rglob("*.html")}


def test_every_page_is_built_and_in_navigation(site: dict[Path, ParsedPage]) -> None:
    nav = (ROOT / "mkdocs.yml").read_text(encoding="utf-8").partition("\nnav:")[2]
    built = {page.stem for page in site}
    for page in pages():
        name = "index" if page.stem == "README" else page.stem.lower()
        assert name in built
        assert f"{name}.md" in nav


def test_site_links_are_valid(site: dict[Path, ParsedPage]) -> None:
    broken = []
    for page, parsed in site.items():
        for link in parsed.links:
            target, _, anchor = link.partition("#")
            if re.match(r"[a-z]+:", link) or page.name == "404.html":
                continue
            path = (page.parent / target).resolve() if target else page
            if not path.exists() or (path in site and anchor not in site[path].anchors):
                broken.append(f"{page.name}: {link}")
    assert broken == []


def test_site_loads_no_external_resources(site: dict[Path, ParsedPage]) -> None:
    external = [
        resource
        for parsed in site.values()
        for resource in parsed.resources
        if re.match("(?:https?:)?//", resource)
    ]
    assert external == []
    directory = next(page.parent for page in site if page.name == "404.html")
    for sheet in directory.rglob("*.css"):
        assert not re.search(r"url\(['\"]?(?:https?:)?//", sheet.read_text(encoding="utf-8"))
