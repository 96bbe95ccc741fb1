"""A Griffe extension that lets mkdocstrings document the driver's names as `raftsql.<name>`.

`raftsql` exports these names lazily, through a module `__getattr__`. Griffe only reads the source,
so it can't find the names without this extension.
"""

from typing import Any

import griffe

import raftsql


class LazyExports(griffe.Extension):
    """Adds an alias to the `raftsql` package for each name in its `__all__`."""

    def on_module_members(self, *, mod: griffe.Module, **kwargs: Any) -> None:
        if mod.path == "raftsql":
            for name in raftsql.__all__:  # type: ignore[attr-defined]
                mod.set_member(name, griffe.Alias(name, f"raftsql_driver.{name}"))
