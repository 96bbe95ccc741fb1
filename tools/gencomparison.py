"""Generate the table of ratios in docs/concepts/comparison.md from docs/reference/benchmarks.md.

With --check, exit with an error if the table is out of date instead of updating it.
"""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).parent.parent
PEERS = ("rqlite", "etcd", "postgresql", "sqlite3")
PAGE = ROOT / "docs/concepts/comparison.md"
WORKLOADS = (
    "insert, 1 client",
    "insert, 64 clients",
    "insert, 256 clients",
    "insert, 4 processes",
    "insert, 16 processes",
    "batch of 1000 in a transaction",
    "linearizable read, 1 client",
    "linearizable read, 16 processes",
    "quorum read, 1 client",
    "quorum read, 64 clients",
    "stale read, 64 clients",
    "result of 10000 rows",
    "insert of 100000 bytes, 8 clients",
)
"""The workloads that the page compares.

Two kinds of workload are omitted, because their ratios would be misleading. In a batch outside a
transaction, rqlite and sqlite3 commit each row while raftsql commits once. In "3 statements", every
client updates the same row, which hides PostgreSQL's ability to run transactions concurrently.
"""


def load_results() -> dict[str, dict[str, str]]:
    """Return the three-node benchmark results, keyed by workload and then by column heading."""
    text = (ROOT / "docs/reference/benchmarks.md").read_text(encoding="utf-8")
    lines = text[text.index("| workload |") :].splitlines()
    headings = [heading.strip() for heading in lines[0].strip("|").split("|")]
    results = {}
    for line in lines[2:]:
        if not line.startswith("|"):
            break
        cells = dict(zip(headings, (cell.strip() for cell in line[1:-1].split("|")), strict=True))
        if cells.get("nodes") == "3":
            results[cells["workload"]] = cells
    return results


def ratio(cell: str) -> str:
    """Extract the ratio from a results cell, keeping its bold formatting."""
    match = re.search(r"\*{0,2}x[\d.]+\*{0,2}$", cell)
    return match[0].replace("x", "") if match else ""


def table(rows: tuple[str, ...]) -> str:
    """Return a Markdown table of raftsql's rates and their ratios to the other systems."""
    results = load_results()
    if missing := [row for row in rows if row not in results]:
        sys.exit(f"workloads missing from the benchmark results: {missing}")
    chosen = [results[row] for row in rows]
    lines = [f"| Workload | raftsql | {' | '.join(f'vs. {peer}' for peer in PEERS)} |"]
    lines.append("|---|---|" + "---|" * len(PEERS))
    for cells in chosen:
        rate = cells["raftsql"].partition(" (")[0]
        ratios = " | ".join(ratio(cells.get(peer, "")) for peer in PEERS)
        lines.append(f"| {cells['workload']} | {rate} | {ratios} |")
    return "\n".join(lines)


def render() -> str:
    """Return the text of the comparison page with an up-to-date table."""
    text = PAGE.read_text(encoding="utf-8")
    markers = re.compile(r"(<!-- ratios -->\n).*?(<!-- end of ratios -->)", re.DOTALL)
    if not markers.search(text):
        sys.exit(f"missing <!-- ratios --> markers in {PAGE}")
    return markers.sub(lambda match: f"{match[1]}{table(WORKLOADS)}\n{match[2]}", text)


def main() -> None:
    """Update the page, or with --check verify that it is up to date."""
    text = render()
    if "--check" not in sys.argv:
        PAGE.write_text(text, encoding="utf-8")
    elif text != PAGE.read_text(encoding="utf-8"):
        sys.exit(f"{PAGE} is out of date; run `make generate`")


if __name__ == "__main__":
    main()
