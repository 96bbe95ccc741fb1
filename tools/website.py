"""Collects the site's pages in build/docs, from which Zensical builds the site.

The same Markdown must work in a checkout and on the site, so this script rewrites each link to a
file outside docs/. The new target is a page of the site or a copy of the source file. A link to a
directory becomes plain text.

Zensical checks the anchors, but can't check those links, and doesn't check the navigation. This
script therefore fails if a link's file is missing, or if the navigation and the pages differ.
"""

import posixpath
import re
import shutil
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

type Navigation = str | list[Navigation] | dict[str, Navigation]

ROOT = Path(__file__).parent.parent
PROJECT = tomllib.loads((ROOT / "zensical.toml").read_text())["project"]
COLLECTED: Path = ROOT / PROJECT["docs_dir"]
LOGO = ROOT / "raftsql/api/console/page/mark.svg"
EXTRA_PAGES = {
    "README.md": "index.md",
    "ARCHITECTURE.md": "architecture.md",
    "CONTRIBUTING.md": "contributing.md",
    "tests/README.md": "testing.md",
    "CHANGELOG.md": "changelog.md",
    "SECURITY.md": "security-policy.md",
    "examples/README.md": "examples.md",
}
"""The site path of each page that is outside docs/."""
DECISIONS = "decisions/README.md"
"""The index of the decision records, which stands for them in the navigation."""
_DECISION_RECORD = re.compile(r"decisions/\d+-.*")
_CODE_OR_LINK = re.compile(
    r"(?P<code>^ *```.*?^ *```|`[^`\n]*`)"
    r"|\[(?P<text>(?:[^\]\[]|\[[^\]]*\])*)\]\((?P<target>[^)\s]+)\)",
    re.MULTILINE | re.DOTALL,
)
"""A pattern that matches a link, a code block or a code span.

Code is matched only in order to skip any links inside it.
"""


def main() -> None:
    shutil.rmtree(COLLECTED, ignore_errors=True)
    shutil.copytree(ROOT / "docs", COLLECTED)
    LOGO.copy(COLLECTED / PROJECT["theme"]["logo"])
    in_docs = sorted(path.relative_to(COLLECTED).as_posix() for path in COLLECTED.rglob("*.md"))
    pages = {f"docs/{page}": page for page in in_docs} | EXTRA_PAGES
    check_navigation(set(pages.values()))
    for source, page in pages.items():
        (COLLECTED / page).write_text(rewrite_links(source, page))


def check_navigation(pages: set[str]) -> None:
    """Exit unless the navigation lists exactly these pages, apart from the decision records."""
    listed = set(pages_in(PROJECT["nav"]))
    if missing := sorted(listed - pages):
        sys.exit(f"zensical.toml: nav lists pages that don't exist: {', '.join(missing)}")
    if omitted := sorted(page for page in pages - listed if not _DECISION_RECORD.fullmatch(page)):
        sys.exit(f"zensical.toml: nav omits pages: {', '.join(omitted)}")


def pages_in(navigation: Navigation) -> Iterator[str]:
    if isinstance(navigation, str):
        yield navigation
    else:
        for item in navigation.values() if isinstance(navigation, dict) else navigation:
            yield from pages_in(item)


def rewrite_links(source: str, page: str) -> str:
    """Return the text of the repository's file `source`, with links that work from `page`."""

    def rewrite(link: re.Match[str]) -> str:
        if link["code"]:
            return link[0]
        target, separator, anchor = link["target"].partition("#")
        if "://" in target or not target:
            return link[0]
        repo_path = posixpath.normpath(posixpath.join(posixpath.dirname(source), target))
        if not (ROOT / repo_path).exists():
            sys.exit(f"{source}: link to a file that doesn't exist: {target}")
        site_path = site_path_of(repo_path)
        if not site_path:
            return link["text"]
        return f"[{link['text']}]({relative(site_path, page)}{separator}{anchor})"

    return _CODE_OR_LINK.sub(rewrite, (ROOT / source).read_text())


def site_path_of(repo_path: str) -> str:
    """Return the site path of a repository file, or an empty string for a directory.

    A source file is copied into the site.
    """
    if repo_path in EXTRA_PAGES:
        return EXTRA_PAGES[repo_path]
    if repo_path == "docs/decisions":
        return DECISIONS
    if repo_path.startswith("docs/"):
        return repo_path.removeprefix("docs/")
    if (ROOT / repo_path).is_dir():
        return ""
    copy = f"source/{repo_path}.txt"
    (COLLECTED / copy).parent.mkdir(parents=True, exist_ok=True)
    (ROOT / repo_path).copy(COLLECTED / copy)
    return copy


def relative(site_path: str, page: str) -> str:
    """Return the relative link from `page` to `site_path`."""
    return posixpath.relpath(site_path, posixpath.dirname(page) or ".")


if __name__ == "__main__":
    main()
