"""An in-memory server that implements the subset of the S3 API that backups use."""

import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit
from xml.sax.saxutils import escape
from zlib import crc32

MODIFIED = "2026-01-01T00:00:00.000Z"
HTTP_MODIFIED = "Thu, 01 Jan 2026 00:00:00 GMT"


class Handler(BaseHTTPRequestHandler):
    """Stores objects by path, and supports listing and multipart uploads."""

    protocol_version = "HTTP/1.1"
    objects: dict[str, bytes]
    parts: dict[str, dict[int, bytes]]

    def log_message(self, *_: Any) -> None:
        pass

    def _respond(self, code: int, body: bytes = b"", **headers: str) -> None:
        self.send_response(code)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.send_body(body)

    def send_body(self, body: bytes) -> None:
        self.wfile.write(body)

    def _read_request(self) -> tuple[str, dict[str, list[str]], bytes]:
        parts = urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        return parts.path, parse_qs(parts.query, keep_blank_values=True), body

    def do_PUT(self) -> None:
        path, query, body = self._read_request()
        if "partNumber" in query:
            self.parts[query["uploadId"][0]][int(query["partNumber"][0])] = body
        else:
            self.objects[path] = body
        self._respond(200, ETag='"tag"')

    def do_POST(self) -> None:
        path, query, request_body = self._read_request()
        if "delete" in query:
            keys = re.findall(r"<Key>(.*?)</Key>", request_body.decode())
            for key in keys:
                self.objects.pop(f"{path.rstrip('/')}/{key}", None)
            deleted = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
            self._respond(200, f"<DeleteResult>{deleted}</DeleteResult>".encode())
            return
        if "uploads" in query:
            number = f"upload-{len(self.parts)}"
            self.parts[number] = {}
            body = f"<InitiateMultipartUploadResult><UploadId>{number}</UploadId>"
            self._respond(200, f"{body}</InitiateMultipartUploadResult>".encode())
            return
        items = self.parts.pop(query["uploadId"][0])
        self.objects[path] = b"".join(items[number] for number in sorted(items))
        body = "<CompleteMultipartUploadResult><ETag>tag</ETag></CompleteMultipartUploadResult>"
        self._respond(200, body.encode())

    def do_DELETE(self) -> None:
        path, _, _ = self._read_request()
        self.objects.pop(path, None)
        self._respond(204)

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_GET(self) -> None:
        path, query, _ = self._read_request()
        if "list-type" in query:
            self._respond(200, self._list_objects(path, query.get("prefix", [""])[0]))
        elif path in self.objects:
            self.send_object(self.objects[path])
        else:
            self._respond(404, b"<Error><Code>NoSuchKey</Code></Error>")

    def send_object(self, data: bytes) -> None:
        headers = {"ETag": f'"{crc32(data)}"', "Last_Modified": HTTP_MODIFIED}
        if wanted := re.match(r"bytes=(\d+)-", self.headers.get("Range", "")):
            headers["Content_Range"] = f"bytes {wanted[1]}-{len(data) - 1}/{len(data)}"
            self._respond(206, data[int(wanted[1]) :], **headers)
        else:
            self._respond(200, data, **headers)

    def _list_objects(self, bucket: str, prefix: str) -> bytes:
        keys = [path.removeprefix(bucket).lstrip("/") for path in sorted(self.objects)]
        keys = [key for key in keys if key.startswith(prefix)]
        nested = {key for key in keys if "/" in key.removeprefix(prefix)}
        items = "".join(
            f"<Contents><Key>{escape(key)}</Key><LastModified>{MODIFIED}</LastModified>"
            f"<Size>{len(self.objects[f'{bucket}/{key}'])}</Size><ETag>tag</ETag></Contents>"
            for key in keys
            if key not in nested
        )
        for directory in sorted({key[: key.index("/", len(prefix)) + 1] for key in nested}):
            items += f"<CommonPrefixes><Prefix>{escape(directory)}</Prefix></CommonPrefixes>"
        return (
            f"<ListBucketResult><IsTruncated>false</IsTruncated>{items}</ListBucketResult>".encode()
        )


@contextmanager
def object_store() -> Iterator[tuple[str, dict[str, bytes]]]:
    """Start the server, and yield its URL and the dict that holds its objects."""
    handler = type("Served", (Handler,), {"objects": {}, "parts": {}})
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_address[1]}", handler.objects
    finally:
        server.shutdown()
        thread.join(10)
        server.server_close()
