"""Whose data `raftsql repair --keep` accepts. The command and the nodes give the same advice."""

from collections.abc import Mapping
from typing import Final

KEEP_OBSTACLES: Final = {
    "unreachable": "is unreachable",
    "damaged": "is damaged, and the other nodes would copy the damage",
    "behind": "can't continue from its own data, because its log ends before the leader's begins",
}
"""The states in which `repair --keep` refuses a node, with the reasons."""


def keep_advice(states: Mapping[int, str]) -> str:
    """Name the nodes that `repair --keep` accepts, given the state of each member."""
    if nodes := [str(node) for node in sorted(states) if states[node] not in KEEP_OBSTACLES]:
        return f"keep the data of node {' or '.join(nodes)} with `raftsql repair --keep NODE`"
    start = "start the unreachable nodes, or " if "unreachable" in states.values() else ""
    return f"no node's data can be kept, so {start}restore a backup"
