"""Hides the parts of a node's status that only admins may see."""

from typing import Any, Final

_ADMIN_ONLY_FIELDS: Final = frozenset({"user", "client", "statement"})


def redact_status(state: dict[str, Any]) -> dict[str, Any]:
    """Return the status without the details of the write lock's holder and of other databases'
    problems. Both can quote SQL."""
    if databases := state.get("databases"):
        hidden = {"problem": "there is a problem; an admin can see the details"}
        databases = [d | hidden if d.get("problem") else d for d in databases]
        state = state | {"databases": list(map(_redact_holder, databases))}
    return _redact_holder(state)


def _redact_holder(state: dict[str, Any]) -> dict[str, Any]:
    holder = state.get("write_lock_holder")
    if not holder:
        return state
    kept = {name: value for name, value in holder.items() if name not in _ADMIN_ONLY_FIELDS}
    return state | {"write_lock_holder": kept}
