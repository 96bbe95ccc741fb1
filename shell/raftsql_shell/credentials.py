"""The password prompt that the shell and the admin commands share.

A password in a URL on the command line is visible to other users of the machine and ends up in the
shell history. So the URL may name only the user, and the password is read from the terminal.
"""

from __future__ import annotations

import sys
from dataclasses import replace

from raftsql_driver.conninfo import ConnInfo, parse
from raftsql_driver.errors import ProgrammingError


def parse_and_prompt(url: str | None) -> ConnInfo:
    """Parse a URL, and prompt for the password if the URL names a user without one.

    There is no prompt unless standard input is a terminal, so scripts never block.

    Raises:
        ProgrammingError: The URL is invalid, or the input ended at the prompt.
    """
    address = parse(url)
    if not address.user or address.password or not sys.stdin.isatty():
        return address
    import getpass  # Imported here to keep startup fast.

    try:
        return replace(address, password=getpass.getpass(f"Password for {address.user}: "))
    except EOFError:
        raise ProgrammingError(f"no password entered for user {address.user!r}") from None
