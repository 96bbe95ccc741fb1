"""Warns about an untested release of Django, in `migrate`, `test` and `check --database`."""

from typing import Any, Final

import django
from django.core import checks
from django.db.backends.base.validation import BaseDatabaseValidation

NEWEST_TESTED: Final = (6, 1)
"""The newest feature release of Django with which `.github/workflows/test.yml` runs the tests."""


class DatabaseValidation(BaseDatabaseValidation):
    def check(self, **kwargs: Any) -> list[Any]:
        """Warn about an untested release, because the backend overrides private methods."""
        messages: list[Any] = super().check(**kwargs)
        if django.VERSION[:2] > NEWEST_TESTED:
            running, tested = (f"{v[0]}.{v[1]}" for v in (django.VERSION, NEWEST_TESTED))
            messages.append(
                checks.Warning(
                    f"raftsql has not been tested with Django {running}, so migrations may"
                    " produce a different schema.",
                    hint=f"Upgrade raftsql, or use Django {tested}.",
                    id="raftsql.W002",
                )
            )
        return messages
