"""Tests of writing generated tables into Markdown pages."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.faults.document import replace_section

PROJECT = Path(__file__).parents[2]


def test_replaces_text_between_markers(tmp_path: Path) -> None:
    path = tmp_path / "a.md"
    path.write_text("one\n<!-- begin runs -->\nold \\1\n<!-- end runs -->\ntwo\n")
    replace_section(path, "runs", "| a\\b |\n")
    assert path.read_text() == "one\n<!-- begin runs -->\n| a\\b |\n<!-- end runs -->\ntwo\n"


def test_rejects_document_without_markers(tmp_path: Path) -> None:
    path = tmp_path / "a.md"
    path.write_text("nothing\n")
    with pytest.raises(ValueError, match="0 sections"):
        replace_section(path, "runs", "")
    assert path.read_text() == "nothing\n"


@pytest.mark.parametrize("name", ["runs", "bugs", "soak"])
def test_results_page_has_markers_for_each_table(name: str) -> None:
    text = (PROJECT / "docs/internals/test-results.md").read_text()
    assert text.count(f"<!-- begin {name} -->") == text.count(f"<!-- end {name} -->") == 1
