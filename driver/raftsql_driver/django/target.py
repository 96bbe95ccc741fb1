"""Translates an entry in `DATABASES` to the arguments of `connect`."""

from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured

from raftsql_common import routing

_BACKEND_OPTIONS: Final = ("transaction_mode", "init_command")
"""The keys of `OPTIONS` that the backend handles itself. All other keys are passed to the
driver."""


def url_and_options(settings: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the URL and the driver's options. Raises ImproperlyConfigured.

    `NAME` is a URL or, as on PostgreSQL, a database. dj-database-url and django-environ put a URL's
    first node in `HOST` and `PORT`, and its other nodes in `OPTIONS["host"]`.
    """
    name, host, port = str(settings["NAME"] or ""), settings["HOST"], settings["PORT"]
    is_url = "://" in name
    if not is_url and routing.name_error(name):  # Don't quote it, as it may contain a password.
        raise ImproperlyConfigured(
            f"the NAME setting is {'invalid' if name else 'missing'}; set it to a database such as"
            ' "main" (the path in DATABASE_URL), to a URL, or to "raftsql://" for RAFTSQL_URL'
        )
    if is_url and (host or port):
        raise ImproperlyConfigured("NAME is a URL; remove HOST and PORT, or set NAME to a database")
    if port and not host:
        raise ImproperlyConfigured("PORT is set without HOST; set both")
    if "url" in settings["OPTIONS"]:  # It would override NAME, also in tests.
        raise ImproperlyConfigured('OPTIONS["url"] is not supported; put the URL in NAME')
    login = {"user": settings["USER"], "password": settings["PASSWORD"]}
    options = {key: value for key, value in login.items() if value} | settings["OPTIONS"]
    others = options.get("host") or []
    nodes = others if isinstance(others, list) else [others]  # A list comes from host=a&host=b.
    if host:
        first = f"[{host}]" if host.count(":") > 1 and not {"[", ","} & set(host) else host  # IPv6
        nodes = [f"{first}:{port}" if port else first, *nodes]
    if nodes:
        options["host"] = ",".join(nodes)
    options = {key: value for key, value in options.items() if key not in _BACKEND_OPTIONS}
    return name if is_url else f"raftsql:///{name}", options
