"""A minimal Markdown parser that extracts code blocks, heading anchors and links.

An HTML comment on the line above a fenced block is the block's marker:

- `<!-- output -->`: the expected output of the previous block.
- `<!-- output: sample -->`: like `output`, but numbers, node roles and padding may differ.
- `<!-- file: NAME -->`: a file that the reader saves as NAME.
- `<!-- prompt -->`: a transcript of the interactive shell.
- `<!-- screen: NAME -->`: a screen that tests/shell/test_screens.py checks.
"""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
_FENCE = re.compile(r"^(?P<indent> *)```(?P<kind>[\w-]*)\s*$")
_MARKER = re.compile(r"^ *<!-- (?P<marker>[\w-]+(?:: [\w.-]+)?) -->$")
_HEADING = re.compile(r"^#{1,6} (?P<text>.+?)\s*$")
_LIST_ITEM = re.compile(r"^(?:\d+\.|-) ")
_LINK = re.compile(r"(?<!!)\[(?:[^\]\[]|\[[^\]]*\])*\]\((?P<target>[^)\s]+)\)")


def pages() -> list[Path]:
    """Return all documentation pages except the decision records."""
    names = "README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "SECURITY.md"
    top = [ROOT / name for name in names]
    docs = sorted((ROOT / "docs").rglob("*.md"))
    return [*top, *(page for page in docs if page.parent.name != "decisions")]


def name_of(page: Path) -> str:
    """Return the page's path relative to the repository root."""
    return str(page.relative_to(ROOT))


@dataclass(frozen=True, slots=True)
class Block:
    """A code block. `kind` is its language, or "plain" or "indented" if it names none."""

    page: Path
    line: int
    kind: str
    text: str
    marker: str = ""

    @property
    def location(self) -> str:
        """The block's position as `path:line`, for failure messages."""
        return f"{name_of(self.page)}:{self.line}"


def blocks(page: Path) -> list[Block]:
    """Return the page's fenced and indented code blocks in order.

    Indented text inside a list item is parsed as a paragraph, so code in a list must be fenced.
    """
    lines = page.read_text(encoding="utf-8").splitlines()
    result: list[Block] = []
    in_list = False
    index = 0
    while index < len(lines):
        line = lines[index]
        if line and not line.startswith(" "):
            in_list = bool(_LIST_ITEM.match(line))
        if fence := _FENCE.match(line):
            indent = fence["indent"]
            end = lines.index(f"{indent}```", index + 1)
            comment = _MARKER.match(lines[index - 1]) if index else None
            text = "\n".join(code.removeprefix(indent) for code in lines[index + 1 : end])
            marker = comment["marker"] if comment else ""
            result.append(Block(page, index + 2, fence["kind"] or "plain", text, marker))
            index = end
        elif line.startswith("    ") and not in_list and not lines[index - 1].strip():
            end = index
            while end < len(lines) and (lines[end].startswith("    ") or not lines[end].strip()):
                end += 1
            text = "\n".join(code[4:] for code in lines[index:end]).rstrip()
            result.append(Block(page, index + 1, "indented", text))
            index = end - 1
        index += 1
    return result


def prose(page: Path) -> str:
    """Return the page's text with its code blocks blanked out."""
    lines = page.read_text(encoding="utf-8").splitlines()
    for block in blocks(page):
        for index in range(block.line - 1, block.line + block.text.count("\n")):
            lines[index] = ""
    return "\n".join(lines)


def anchors(page: Path) -> set[str]:
    """Return the anchors of the page's headings."""
    slugs: set[str] = set()
    for line in prose(page).splitlines():
        if heading := _HEADING.match(line):
            plain = re.sub(r"[`*]|\[([^\]]*)\]\([^)]*\)", r"\1", heading["text"]).lower()
            slugs.add(re.sub(r"[^\w\- ]", "", plain).replace(" ", "-"))
    return slugs


def links(page: Path) -> list[str]:
    """Return the targets of the page's links."""
    text = re.sub(r"`[^`\n]*`", "", prose(page))
    return [link["target"] for link in _LINK.finditer(text)]
