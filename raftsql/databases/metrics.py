"""Combines the metrics of all databases on a node.

Each process renders and labels its own metrics. The host only regroups the text, because the
Prometheus format requires the samples of a family to be adjacent.
"""

from collections.abc import Iterable
from typing import Final

DOWN: Final = "".join(
    f"# HELP {name} \n# TYPE {name} gauge\n{name} 0.0\n" for name in ("raftsql_up", "raftsql_ready")
)
"""The metrics of a child that doesn't respond."""


def labeled(text: str, database: str) -> str:
    """Add the `database` label to every sample."""

    def label(line: str) -> str:
        if line.startswith("#"):
            return line
        series, _, value = line.rpartition(" ")
        opening = series[:-1] + "," if series.endswith("}") else series + "{"
        return f'{opening}database="{database}"}} {value}'

    return "".join(map(label, text.splitlines(keepends=True)))


def merged(texts: Iterable[str]) -> str:
    """Group the samples of several texts by family. A family keeps its first description."""
    families: dict[str, list[str]] = {}
    for text in texts:
        for family in text.split("# HELP ")[1:]:
            description, kind, samples = family.split("\n", 2)
            families.setdefault(kind, [f"# HELP {description}\n{kind}\n"]).append(samples)
    return "".join(map("".join, families.values()))
