"""The SQL reference page is up to date with the allowlist."""

from tests.sql.reference_page import PAGE, page


def test_reference_page_matches_allowlist() -> None:
    assert PAGE.read_text(encoding="utf-8") == page(), "run: python -m tests.sql.reference_page"
