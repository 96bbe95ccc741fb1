"""Check that code outside `raftsql/raft` changes a Raft `Node` only through its interface.

Such code may read a node's fields, but must not assign to them or to the fields of the node's
parts, such as its log. It also must not use the members that exist for the node's roles.

A node is recognized by the names `node` and `_node`, by the annotation `Node`, and through
assignments from another node within the same module.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parent.parent
CORE = ROOT / "raftsql" / "raft"

FOR_ROLES = frozenset(
    """
    append batch_until become_candidate become_follower become_leader down_leader
    grant_reads has_apply_backlog heard_at history is_needed leader_commit max_leases promotable
    queue random_below read_requests reject_reads role saves send send_when_stored send_with_state
    set_leader snapshots_needed start_install state_is_durable truncate vote
    """.split()  # noqa: SIM905
)
"""The members of `Node` that only the roles may use."""


def node_members() -> set[str]:
    """Return the names of the fields, properties and methods of `Node`."""
    members = set()
    for item in ast.walk(ast.parse((CORE / "node.py").read_text())):
        if isinstance(item, ast.FunctionDef):
            members.add(item.name)
        elif isinstance(item, ast.Attribute) and ast.unparse(item.value) == "self":
            members.add(item.attr)
    return members


def violations(source: str, members: set[str]) -> Iterator[tuple[int, str]]:
    """Yield the line number and the description of each violation in a module."""
    items = list(ast.walk(ast.parse(source)))
    nodes = {"node", "_node"}
    parts: set[str] = set()

    def is_node(value: ast.expr) -> bool:
        return (value.attr if isinstance(value, ast.Attribute) else ast.unparse(value)) in nodes

    def is_part(value: ast.expr) -> bool:
        if not isinstance(value, ast.Attribute | ast.Subscript):
            return isinstance(value, ast.Name) and value.id in parts
        is_member = isinstance(value, ast.Attribute) and value.attr in members
        return (is_member and is_node(value.value)) or is_part(value.value)

    for item in items:
        if isinstance(item, ast.arg) and item.annotation and ast.unparse(item.annotation) == "Node":
            nodes.add(item.arg)
    for target, value in _assignments(items):
        if is_node(value):
            nodes.add(target.attr if isinstance(target, ast.Attribute) else ast.unparse(target))
        elif isinstance(target, ast.Name) and is_part(value):
            parts.add(target.id)
    for item in items:
        if not isinstance(item, ast.Attribute | ast.Subscript) or not is_part(item):
            continue
        if not isinstance(item.ctx, ast.Load):
            yield item.lineno, f"{ast.unparse(item)} belongs to the Raft core, and is read-only"
        elif isinstance(item, ast.Attribute) and is_node(item.value):
            is_internal = item.attr in FOR_ROLES or item.attr.startswith("_")
            if is_internal:
                yield item.lineno, f"{ast.unparse(item)} is internal to the Raft core"


def _assignments(items: list[ast.AST]) -> Iterator[tuple[ast.expr, ast.expr]]:
    for item in items:
        if isinstance(item, ast.Assign):
            for target in item.targets:
                if isinstance(target, ast.Tuple) and isinstance(item.value, ast.Tuple):
                    yield from zip(target.elts, item.value.elts, strict=False)
                else:
                    yield target, item.value


def main() -> int:
    """Print the violations, and return 1 if there are any."""
    members = node_members()
    found = [
        f"{path.relative_to(ROOT)}:{line}: {problem}"
        for path in sorted((ROOT / "raftsql").rglob("*.py"))
        if CORE not in path.parents
        for line, problem in violations(path.read_text(), members)
    ]
    print(*found or ["The Raft core is used only through its interface."], sep="\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
