"""Writes generated tables into Markdown pages, so that no figure is copied by hand."""

from __future__ import annotations

import re
from pathlib import Path


def replace_section(path: Path, name: str, text: str) -> None:
    """Replace the section `name` of a Markdown file with `text`.

    The section is delimited by `begin` and `end` markers.
    """
    begin, end = f"<!-- begin {name} -->", f"<!-- end {name} -->"
    before = path.read_text()
    pattern = re.compile(f"{re.escape(begin)}.*?{re.escape(end)}", re.DOTALL)
    after, count = pattern.subn(lambda _: f"{begin}\n{text.strip()}\n{end}", before)
    if count != 1:
        raise ValueError(f"{path} has {count} sections marked {name!r}, expected one")
    path.write_text(after)
