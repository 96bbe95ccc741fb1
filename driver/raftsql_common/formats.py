"""The rule for stored formats: a release refuses what is newer than it, and changes nothing."""


def format_problem(name: object, found: int, supported: int) -> str:
    """Return why `name`, which has format version `found`, can't be read, or "" if it can."""
    if found <= supported:
        return ""
    return (
        f"{name} has format version {found}, but this release of raftsql supports only versions up"
        f" to {supported}; upgrade raftsql"
    )
