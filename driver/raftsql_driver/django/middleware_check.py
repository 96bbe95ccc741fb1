"""Warns about a missing retry middleware, in commands such as `runserver` and `migrate`."""

from typing import Any

from django.conf import settings
from django.core import checks
from django.db import connections
from django.utils.module_loading import import_string

from raftsql_driver.django.retry import RetryMiddleware


def check_retry_middleware(**_: Any) -> list[Any]:
    """Warn if each request is a serializable transaction, and nothing retries it."""
    aliases = [
        alias
        for alias, database in connections.settings.items()
        if database["ENGINE"] == "raftsql.django"
        and database["ATOMIC_REQUESTS"]
        and str(database["OPTIONS"].get("isolation_level")).upper() != "READ COMMITTED"
    ]
    if not aliases or any(map(_is_retry_middleware, settings.MIDDLEWARE)):
        return []
    return [
        checks.Warning(
            f"DATABASES[{alias!r}] makes each request a serializable transaction, but nothing"
            " retries it. A request fails if another one changes what it has read, or if it"
            " can't be replayed after a failover.",
            hint='Add "raftsql.django.RetryMiddleware" as the first entry of MIDDLEWARE.',
            id="raftsql.W001",
        )
        for alias in aliases
    ]


def _is_retry_middleware(path: str) -> bool:
    try:
        middleware = import_string(path)
    except ImportError:  # Django reports this when it loads the middleware.
        return False
    return isinstance(middleware, type) and issubclass(middleware, RetryMiddleware)
