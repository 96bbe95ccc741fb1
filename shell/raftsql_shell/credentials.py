"""URL handling and the password prompt, which the shell and the admin commands share.

A password in a URL on the command line is visible to other users of the machine and ends up in the
shell history. So the URL may name only the user, and the password is read from the terminal.
"""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from urllib.parse import parse_qsl, quote, urlencode

from raftsql_driver.conninfo import SCHEME, ConnInfo, parse
from raftsql_driver.errors import ProgrammingError


def expand_url(url: str | None) -> str | None:
    """Add the credentials, database and options of RAFTSQL_URL to a HOST:PORT that it lists.

    Any other URL is returned unchanged, so the credentials never go to an unlisted address.
    """
    default = os.environ.get("RAFTSQL_URL", "").strip()
    if not url or not default or any(character in url for character in "/@?"):
        return url
    try:
        nodes, cluster = parse(url).nodes, parse(default)
    except ProgrammingError:
        return url  # The caller reports an invalid `url`, and doesn't need RAFTSQL_URL.
    if not set(nodes) <= set(cluster.nodes):
        return url
    login = f"{quote(cluster.user, safe='')}:{quote(cluster.password, safe='')}"
    options = parse_qsl(default.partition("?")[2], keep_blank_values=True)
    # These two options would send requests to other nodes.
    query = urlencode([option for option in options if option[0] not in ("host", "replica")])
    return f"{SCHEME}://{login}@{','.join(nodes)}/{cluster.database}?{query}"


def parse_and_prompt(url: str | None) -> ConnInfo:
    """Expand and parse a URL, and prompt for the password if the URL names a user without one.

    There is no prompt unless standard input is a terminal, so scripts never block.

    Raises:
        ProgrammingError: The URL is invalid, or the input ended at the prompt.
    """
    address = parse(expand_url(url))
    if not address.user or address.password or not sys.stdin.isatty():
        return address
    import getpass  # Imported here to keep startup fast.

    try:
        return replace(address, password=getpass.getpass(f"Password for {address.user}: "))
    except EOFError:
        raise ProgrammingError(f"no password entered for user {address.user!r}") from None
