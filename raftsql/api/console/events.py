"""Request handlers for the event stream and the timeline."""

from typing import Final

from starlette.responses import Response

from raftsql.api.common.errors import busy
from raftsql.api.common.messages import JsonResponse, StreamedResponse
from raftsql.api.console.service import ConsoleRequest

MAX_LISTENERS: Final = 300
"""Maximum number of event streams per node."""
MAX_LISTENERS_PER_LOGIN: Final = 32
"""Maximum number of event streams per login."""


async def events(request: ConsoleRequest) -> Response:
    """Stream the cluster state, timeline events and, optionally, the rows of a watched table."""
    monitor = request.console.monitor
    if len(request.login.listeners) >= MAX_LISTENERS_PER_LOGIN:
        raise busy("too many console tabs are open for this login; close some of them")
    if len(monitor.listeners) >= MAX_LISTENERS:
        raise busy("too many console connections to this node")
    stream = monitor.listen(request.login, request.http.query_params.get("table", ""))
    return StreamedResponse(stream, "text/event-stream", until=request.login.ended)


async def timeline(request: ConsoleRequest) -> Response:
    return JsonResponse({"events": list(request.console.monitor.events)})
