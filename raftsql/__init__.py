"""raftsql, a SQLite database that is replicated with Raft.

This package exports the Python driver: start with `raftsql.connect`. The exceptions are also in
`raftsql.errors`, and the row factories in `raftsql.rows`. `raftsql.sqlalchemy` and `raftsql.django`
contain the framework integrations. The other subpackages implement the server, and are not a public
API.

The driver is imported on first use, so importing a server module doesn't load it. Importing this
package never loads the server or its dependencies.
"""

from types import ModuleType
from typing import TYPE_CHECKING, Any

lazy import raftsql_driver
lazy from raftsql import errors as errors
lazy from raftsql import rows as rows

if TYPE_CHECKING:
    from raftsql_driver import *  # noqa: F403
    from raftsql_driver.constants import *  # noqa: F403

__version__ = "0.1.0"


if not TYPE_CHECKING:  # A type checker would accept every misspelled name as Any.

    def __getattr__(name: str) -> Any:
        if name.startswith("__") and name != "__all__":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        # Check the name first, so that an AttributeError raised by an import is not masked.
        is_submodule = isinstance(vars(raftsql_driver).get(name), ModuleType)
        if is_submodule or name not in dir(raftsql_driver):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = getattr(raftsql_driver, name)
        if name != "__all__":
            globals()[name] = value
        return value

    def __dir__() -> list[str]:
        return sorted({*globals(), *raftsql_driver.__all__})
