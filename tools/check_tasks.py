"""Check that the server starts no task that nothing supervises or awaits.

A function that starts a task must also await it, directly or through a variable. All other tasks
go through `raftsql/util/jobs.py`. The check follows names, not the control flow.
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
HELPER: Final = ROOT / "raftsql" / "util" / "jobs.py"

STARTERS: Final = frozenset({"create_task", "ensure_future"})

_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)


def unsupervised(source: str) -> list[int]:
    """Return the numbers of the lines that start a task that their function doesn't await."""
    module = ast.parse(source)
    lines = set()
    for scope in (module, *(item for item in ast.walk(module) if isinstance(item, _FUNCTIONS))):
        items = list(_within(scope))
        awaited = {part for item in items if isinstance(item, ast.Await) for part in _within(item)}
        names = {
            ast.unparse(part) for part in awaited if isinstance(part, ast.Name | ast.Attribute)
        }
        for item in items:
            if isinstance(item, ast.Assign) and not names.isdisjoint(_targets(item)):
                awaited.update(_within(item))
        for item in items:
            if isinstance(item, ast.Name | ast.Attribute) and item not in awaited:
                name = item.id if isinstance(item, ast.Name) else item.attr
                if name in STARTERS:
                    lines.add(item.lineno)
    return sorted(lines)


def _within(scope: ast.AST) -> Iterator[ast.AST]:
    """Yield the descendants of `scope`, without its nested functions."""
    for child in ast.iter_child_nodes(scope):
        if not isinstance(child, _FUNCTIONS):
            yield child
            yield from _within(child)


def _targets(assignment: ast.Assign) -> Iterator[str]:
    for target in assignment.targets:
        yield from map(ast.unparse, target.elts if isinstance(target, ast.Tuple) else [target])


def main() -> int:
    """Print the violations, and return 1 if there are any."""
    found = [
        f"{path.relative_to(ROOT)}:{line}: nothing awaits this task; use raftsql.util.jobs"
        for path in sorted((ROOT / "raftsql").rglob("*.py"))
        if path != HELPER
        for line in unsupervised(path.read_text())
    ]
    print(*found or ["Every task is supervised or awaited."], sep="\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
