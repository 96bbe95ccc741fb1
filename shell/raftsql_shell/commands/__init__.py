"""The dot-commands. Importing this package registers all of them.

The commands use the `Shell`, which receives `run` as an argument and doesn't import them.
"""

from raftsql_shell.commands import cluster, control, sql
from raftsql_shell.commands.dispatch import command_for_alias, registry, run

__all__ = ["cluster", "command_for_alias", "control", "registry", "run", "sql"]
