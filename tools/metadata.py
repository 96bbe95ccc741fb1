"""A hatchling hook that sets the package's project URLs and README.

Relative links don't work on a package index. If the REPOSITORY environment variable contains the
repository's URL, such as https://example.org/owner/raftsql, the hook makes the README's links
absolute. Otherwise, the hook leaves the README unchanged and sets no URLs.
"""

import os
import re
from pathlib import Path

from hatchling.metadata.plugin.interface import MetadataHookInterface

ROOT = Path(__file__).parent.parent
_RELATIVE = re.compile(r"(?P<image>!?)(?P<text>\[[^\]]*\])\((?!https?:|#)(?P<target>[^)\s]+)\)")


class ProjectMetadataHook(MetadataHookInterface):
    """The hook that sets the `readme` and `urls` metadata fields."""

    def update(self, metadata: dict[str, object]) -> None:
        text = (ROOT / "README.md").read_text(encoding="utf-8")
        if repository := os.environ.get("REPOSITORY", "").rstrip("/"):
            tag = f"v{metadata['version']}"
            text = absolute(text, repository, tag)
            metadata["urls"] = {
                "Source": repository,
                "Documentation": f"{repository}/blob/{tag}/README.md#documentation",
                "Changelog": f"{repository}/blob/{tag}/CHANGELOG.md",
                "Issues": f"{repository}/issues",
            }
        metadata["readme"] = {"content-type": "text/markdown", "text": text}


def absolute(text: str, repository: str, tag: str) -> str:
    """Return the Markdown `text` with its relative links rewritten to point to `repository` at
    `tag`.
    """

    def replace(link: re.Match[str]) -> str:
        kind = "raw" if link["image"] else "blob"
        return f"{link['image']}{link['text']}({repository}/{kind}/{tag}/{link['target']})"

    return _RELATIVE.sub(replace, text)
