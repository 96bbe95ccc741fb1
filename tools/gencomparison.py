"""Write the ratios of docs/concepts/comparison.md from docs/reference/benchmarks.md.

A measurement is told in one place; who compares takes it from there. --check only compares.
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

Two kinds are omitted because their ratios mislead. In a batch outside a transaction, rqlite and
sqlite3 commit each row while raftsql commits once. In "3 statements", every client updates the same
row, which hides PostgreSQL's ability to run transactions concurrently.
"""


def measured() -> dict[str, dict[str, str]]:
    """The table of three nodes: each workload's cells by their heading."""
    text = (ROOT / "docs/reference/benchmarks.md").read_text(encoding="utf-8")
    lines = text[text.index("| workload |") :].splitlines()
    heads = [head.strip() for head in lines[0].strip("|").split("|")]
    found = {}
    for line in lines[2:]:
        if not line.startswith("|"):
            break
        cells = dict(zip(heads, (cell.strip() for cell in line[1:-1].split("|")), strict=True))
        if cells.get("nodes") == "3":
            found[cells["workload"]] = cells
    return found


def ratio(cell: str) -> str:
    """By how many times ours is better, as the table has it: in bold where it is worse."""
    found = re.search(r"\*{0,2}x[\d.]+\*{0,2}$", cell)
    return found[0].replace("x", "") if found else ""


def table(rows: tuple[str, ...]) -> str:
    """Our figures, and ours divided by each peer's."""
    known = measured()
    if missing := [row for row in rows if row not in known]:
        sys.exit(f"the measurements have no {missing}: see tools/gencomparison.py")
    chosen = [known[row] for row in rows]
    lines = [f"| three nodes | raftsql | {' | '.join(f'to {peer}' for peer in PEERS)} |"]
    lines.append("|---|---|" + "---|" * len(PEERS))
    for cells in chosen:
        ours = cells["raftsql"].partition(" (")[0]
        ratios = " | ".join(ratio(cells.get(peer, "")) for peer in PEERS)
        lines.append(f"| {cells['workload']} | {ours} | {ratios} |")
    return "\n".join(lines)


def written() -> str:
    """The page, with the table between its marks."""
    text = PAGE.read_text(encoding="utf-8")
    marked = re.compile(r"(<!-- ratios -->\n).*?(<!-- end of ratios -->)", re.DOTALL)
    if not marked.search(text):
        sys.exit(f"{PAGE} has lost the marks around its ratios")
    return marked.sub(lambda found: f"{found[1]}{table(WORKLOADS)}\n{found[2]}", text)


def main() -> None:
    """Update the page, or with --check verify that it is up to date."""
    text = written()
    if "--check" not in sys.argv:
        PAGE.write_text(text, encoding="utf-8")
    elif text != PAGE.read_text(encoding="utf-8"):
        sys.exit(f"{PAGE} is stale, run `make configuration`")


if __name__ == "__main__":
    main()
