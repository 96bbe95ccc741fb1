"""Finds the violations that the nodes have noticed themselves.

A node stops applying its log at such a violation, so the clients may see only a timeout. If the
node is then repaired or restarted, they see nothing at all.
"""

import re
from collections.abc import Mapping
from typing import Final

from tests.faults.history import Violation

PROBLEMS: Final = {
    "diverged": re.compile(r"\bDiverged: (.*)"),
    "lost a committed entry": re.compile(r"(cannot truncate committed entry \d+)"),
}


def violations(logs: Mapping[int, str]) -> list[Violation]:
    """Return the first occurrence of each problem in each node's log."""
    return [
        Violation(f"node {node} {problem}: {match[1]}")
        for node, log in logs.items()
        for problem, pattern in PROBLEMS.items()
        if (match := pattern.search(log))
    ]
