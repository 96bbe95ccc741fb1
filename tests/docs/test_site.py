"""Checks that the documentation site builds in strict mode and is self-contained."""

import re
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path

import pytest

from tests.docs.markdown import ROOT, pages

pytest.importorskip("zensical", reason="the docs dependency group is not installed")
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


def copy_project(directory: Path) -> Path:
    """Return a project whose docs/ a test may change. Zensical writes only inside its project."""
    for path in ROOT.iterdir():
        if path.name in ("docs", "zensical.toml"):
            path.copy_into(directory)
        elif path.name not in ("build", "site", ".cache", ".venv"):
            (directory / path.name).symlink_to(path)
    return directory


def make_docs(project: Path) -> subprocess.CompletedProcess[str]:
    """Run `make docs` with the environment that runs the tests."""
    programs = Path(sys.executable).parent
    command = ["make", "docs", f"BIN={programs}", "VENV=.venv", "--assume-old=.venv/.stamp"]
    return subprocess.run(
        command, cwd=project, capture_output=True, text=True, check=False, timeout=110
    )


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> dict[Path, ParsedPage]:
    project = copy_project(tmp_path_factory.mktemp("project").resolve())
    result = make_docs(project)
    assert result.returncode == 0, result.stdout + result.stderr
    return {page: ParsedPage(page) for page in (project / "site").rglob("*.html")}


def test_every_page_is_built(site: dict[Path, ParsedPage]) -> None:
    built = {page.stem for page in site}
    for page in pages():
        assert ("index" if page.stem == "README" else page.stem.lower()) in built


def test_api_reference_is_generated(site: dict[Path, ParsedPage]) -> None:
    anchors = set().union(*(page.anchors for page in site.values()))
    assert {"raftsql.connect", "raftsql.django.read_barrier"} <= anchors


@pytest.mark.parametrize(
    ("target", "keyword"),
    [("absent.md", "absent.md"), ("../../absent.py", "absent.py"), ("driver.md#absent", "anchor")],
)
def test_broken_link_fails_the_build(tmp_path: Path, target: str, keyword: str) -> None:
    with (copy_project(tmp_path) / "docs/guides/shell.md").open("a") as page:
        page.write(f"\n[A link]({target})\n")
    result = make_docs(tmp_path)
    assert result.returncode != 0
    assert keyword in result.stderr


def test_page_outside_the_navigation_fails_the_build(tmp_path: Path) -> None:
    (copy_project(tmp_path) / "docs/guides/unlisted.md").write_text("# Unlisted\n")
    result = make_docs(tmp_path)
    assert result.returncode != 0
    assert "guides/unlisted.md" in result.stderr


def test_navigation_without_its_page_fails_the_build(tmp_path: Path) -> None:
    config = copy_project(tmp_path) / "zensical.toml"
    config.write_text(config.read_text().replace("nav = [", 'nav = ["absent.md",'))
    result = make_docs(tmp_path)
    assert result.returncode != 0
    assert "absent.md" in result.stderr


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
