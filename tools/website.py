"""MkDocs hooks that add the pages and source files outside docs/ to the site.

The same Markdown must work in a checkout and on the site. These hooks rewrite each link to a file
outside docs/. The new target is a page of the site or a copy of the source file. A link to a
directory becomes plain text.
"""

import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files

ROOT = Path(__file__).parent.parent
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
_CODE_OR_LINK = re.compile(
    r"(?P<code>^ *```.*?^ *```|`[^`\n]*`)"
    r"|\[(?P<text>(?:[^\]\[]|\[[^\]]*\])*)\]\((?P<target>[^)\s]+)\)",
    re.MULTILINE | re.DOTALL,
)
"""A pattern that matches a link, a code block or a code span.

Code is matched only in order to skip any links inside it.
"""


def on_files(files: Files, config: Any) -> Files:
    """Add the Markdown pages that are outside docs/."""
    for name, page in EXTRA_PAGES.items():
        text = (ROOT / name).read_text(encoding="utf-8")
        text = rewrite_links(text, posixpath.dirname(name), page, files, config)
        files.append(File.generated(config, page, content=text))
    return files


def on_page_markdown(markdown: str, page: Any, config: Any, files: Files) -> str:
    """Rewrite the links of a page in docs/."""
    if page.file.generated_by:
        return markdown
    if page.file.src_uri.startswith("decisions/"):
        page.meta["search"] = {"boost": 0.1}  # rank below the guides and the reference
    directory = posixpath.dirname(posixpath.join("docs", page.file.src_uri))
    return rewrite_links(markdown, directory, page.file.src_uri, files, config)


def rewrite_links(text: str, directory: str, page: str, files: Files, config: Any) -> str:
    """Return `text` with its links rewritten for the site.

    The original links are relative to `directory`.
    """

    def rewrite(link: re.Match[str]) -> str:
        if link["code"]:
            return link[0]
        target, separator, anchor = link["target"].partition("#")
        if "://" in target or not target:
            return link[0]
        repo_path = posixpath.normpath(posixpath.join(directory, target))
        site_path = site_path_of(repo_path, files, config)
        if not site_path:
            return link["text"]
        return f"[{link['text']}]({relative(site_path, page)}{separator}{anchor})"

    return _CODE_OR_LINK.sub(rewrite, text)


def site_path_of(repo_path: str, files: Files, config: Any) -> str:
    """Return the site path of a repository file, or an empty string if the file is not on the site.

    A source file is copied into the site the first time that a page links to it.
    """
    if repo_path in EXTRA_PAGES:
        return EXTRA_PAGES[repo_path]
    if repo_path == "docs/decisions":
        return DECISIONS
    if repo_path.startswith("docs/"):
        return repo_path.removeprefix("docs/")
    path = ROOT / repo_path
    if not path.is_file():
        return ""
    copy = f"source/{repo_path}.txt"
    if files.get_file_from_path(copy) is None:
        content = path.read_text(encoding="utf-8")
        files.append(File.generated(config, copy, content=content))
    return copy


def relative(site_path: str, page: str) -> str:
    """Return the relative link from `page` to `site_path`."""
    return posixpath.relpath(site_path, posixpath.dirname(page) or ".")
