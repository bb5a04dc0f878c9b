"""A gateway on loopback in front of the test S3 server, which fails as real ones do."""

import http.client
import socket
import struct
import threading
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.backups.archive.s3_server import use_endpoint


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def forward(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.close_connection = True
        with self.server.deciding:
            fault = self.server.fault(self)
        if isinstance(fault, tuple):
            text = f"<Error><Code>{fault[1]}</Code></Error>".encode()
            return self.answer(fault[0], {"Content-Length": len(text)}, text)
        if fault == "reset":
            return self.reset()
        with closing(http.client.HTTPConnection(self.server.upstream, timeout=60)) as upstream:
            upstream.request(self.command, self.path, body, dict(self.headers))
            response = upstream.getresponse()
            data, headers = response.read(), dict(response.headers)
        if fault == "lost" or (fault == "cut" and not data):
            return self.reset()
        if headers.pop("Transfer-Encoding", None):
            headers["Content-Length"] = len(data)
        return self.answer(response.status, headers, data[: len(data) // 2] if fault == "cut" else data)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

    def answer(self, status, headers, data):
        self.send_response_only(status)
        for name, value in (headers | {"Connection": "close"}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)

    def reset(self):
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.connection.close()


@contextmanager
def gateway(monkeypatch, upstream, fault, port=0):
    """Stores opened from now on use it. `fault(request)` chooses what happens to each request:

    None passes it on; a status and a code answer in the server's place; "reset" drops the connection before the server
    gets the request, "lost" after that, and "cut" in the middle of the response's body.
    """
    with ThreadingHTTPServer(("127.0.0.1", port), _Handler) as server:
        server.upstream, server.fault, server.deciding = upstream.removeprefix("http://"), fault, threading.Lock()
        use_endpoint(monkeypatch, f"http://127.0.0.1:{server.server_port}")
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield
        finally:
            server.shutdown()
            thread.join()
