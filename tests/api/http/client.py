"""A minimal HTTP client and Hrana request builders for the tests."""

import http.client
import json
from typing import Any

SECONDS = 60.0


class Client:
    """A client that opens a new connection for each request."""

    def __init__(self, address: str, authorization: str = "") -> None:
        self.address = address
        self.headers = {"authorization": authorization} if authorization else {}

    def send(self, path: str, body: Any = None, **headers: str) -> tuple[int, bytes]:
        """Send a request, and return the response's status and body.

        Underscores in header names are sent as hyphens.
        """
        extra_headers = {name.replace("_", "-"): value for name, value in headers.items()}
        connection = http.client.HTTPConnection(self.address, timeout=SECONDS)
        try:
            content = body if isinstance(body, bytes | None) else json.dumps(body).encode()
            method = "GET" if body is None else "POST"
            connection.request(method, path, content, self.headers | extra_headers)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def post(self, path: str, body: Any, **headers: str) -> tuple[int, Any]:
        status, content = self.send(path, body, **headers)
        return status, json.loads(content)

    def query(self, sql: str, *params: Any, **headers: str) -> Any:
        """Run one statement with /query, assert that it succeeds, and return its result."""
        status, result = self.post("/query", {"sql": sql, "params": params}, **headers)
        assert status == 200, result
        return result

    def rows(self, sql: str, *params: Any) -> Any:
        return self.query(sql, *params)["rows"]

    def pipeline(self, *requests: Any, baton: str | None = None) -> tuple[str | None, list[Any]]:
        """Send a Hrana pipeline.

        Return the new baton (stream token) and each request's response or error.
        """
        status, result = self.post("/v3/pipeline", {"baton": baton, "requests": requests})
        assert status == 200, result
        results = [item.get("response") or item["error"] for item in result["results"]]
        return result["baton"], results

    def rejected(self, path: str, body: Any, **headers: str) -> tuple[int, str]:
        """Send a request that must be rejected entirely, and return the HTTP status and the error
        code.
        """
        status, result = self.post(path, body, **headers)
        assert status != 200, result
        assert result["message"]
        return status, result["code"]


def execute(sql: str, *values: Any, **fields: Any) -> Any:
    """Build a Hrana request that executes a statement with the given parameters."""
    return {"type": "execute", "stmt": statement(sql, *values, **fields)}


def statement(sql: str, *values: Any, **fields: Any) -> Any:
    return {"sql": sql, "args": [value(item) for item in values]} | fields


def value(plain: Any) -> Any:
    """Convert a Python value to its Hrana representation."""
    match plain:
        case None:
            return {"type": "null"}
        case int():
            return {"type": "integer", "value": str(plain)}
        case float():
            return {"type": "float", "value": plain}
        case str():
            return {"type": "text", "value": plain}
    raise AssertionError(f"unsupported value: {plain!r}")


def rows(response: Any) -> list[list[Any]]:
    """Return the rows of a Hrana response, without the type tags."""
    return [
        [item.get("value", item.get("base64")) for item in row]
        for row in response["result"]["rows"]
    ]
