"""Installs the parent's redirects in a child process, whose PYTHONPATH starts with this directory.

Python imports only the first `sitecustomize` module that it finds, so this module then imports the
one that it has hidden.
"""

import importlib
import importlib.util
import json
import os
import sys
from importlib.machinery import SourceFileLoader
from types import ModuleType

_DIRECTORY = os.path.dirname(__file__)


def _install_redirects() -> None:
    if importlib.util.find_spec("_sqlite3") is None:  # Python can be built without SQLite.
        return
    # Load the hook by its path, because raftsql may not be installed in this environment.
    path = os.path.join(os.path.dirname(_DIRECTORY), "hook.py")
    # If it is, the driver must find this instance, so that it can change the redirects.
    name = "raftsql_driver.redirect.hook"
    hook = sys.modules[name] = ModuleType(name)
    SourceFileLoader(hook.__name__, path).exec_module(hook)
    hook.install(json.loads(os.environ.get(hook.VARIABLE, "{}")))


def _import_hidden_module() -> None:
    sys.path[:] = [entry for entry in sys.path if entry != _DIRECTORY]
    this_module = sys.modules.pop(__name__)
    try:
        if importlib.util.find_spec(__name__) is not None:
            importlib.import_module(__name__)
    finally:
        sys.modules.setdefault(__name__, this_module)


if __name__ == "sitecustomize":
    _install_redirects()
    _import_hidden_module()
