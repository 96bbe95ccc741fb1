"""Generate the tables of settings and metrics in the reference documentation.

With --check, exit with an error if a table is out of date instead of updating it.
"""

import sys
from pathlib import Path

from raftsql.server import metrics, settings

DOCS = Path(__file__).parent.parent / "docs"


def replace_table(page: str, name: str, table: str) -> str:
    """Return the page with `table` inserted between the markers for `name`."""
    begin, end = f"<!-- {name} -->\n", f"<!-- end of {name} -->"
    before, has_begin, rest = page.partition(begin)
    _, has_end, after = rest.partition(end)
    if not has_begin or not has_end:
        sys.exit(f"missing markers around the {name} table")
    return f"{before}{begin}{table}\n{end}{after}"


def main() -> None:
    """Update both pages, or with --check verify that they are up to date."""
    for page, name, table in (
        ("reference/configuration.md", "settings", settings.table()),
        ("reference/metrics.md", "metrics", metrics.table()),
    ):
        text = (DOCS / page).read_text()
        if "--check" not in sys.argv:
            (DOCS / page).write_text(replace_table(text, name, table))
        elif replace_table(text, name, table) != text:
            sys.exit(f"docs/{page} is out of date; run `make generate`")


if __name__ == "__main__":
    main()
