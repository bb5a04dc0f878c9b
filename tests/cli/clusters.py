"""Waits for a cluster that kvctl is to inspect, and records the requests that kvctl sends."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

from kvstore.testing import LocalCluster
from tests.cli.sample_documents import routes


async def settled(cluster: LocalCluster) -> None:
    async def passes() -> bool:
        reports = [await cluster.nodes["n1"].admin.check_consistency(shard) for shard in (1, 2)]
        return all(report["status"] == "consistent" for report in reports)

    await cluster.until(passes)


@contextmanager
def recording_server(
    content: Any = None, *, under: str = "/", done: Any = None
) -> Iterator[tuple[str, list[tuple[str, str, bytes]]]]:
    """Answers paths that start with `under` with `content` or {}, and others with an empty listing.

    `done`, if given, answers every request but a GET. Records (method, path, body).
    """
    asked: list[tuple[str, str, bytes]] = []
    empty = {"/v1/routes": routes()}

    class Handler(BaseHTTPRequestHandler):
        def answer(self) -> None:
            asked.append((self.command, self.path, self.rfile.read(int(self.headers.get("Content-Length", 0)))))
            listed = (content or {}) if self.path.startswith(under) else empty.get(self.path, [])
            body = json.dumps(done if done and self.command != "GET" else listed).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_POST = do_DELETE = answer

        def log_message(self, format: str, *args: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", asked
        finally:
            server.shutdown()
            thread.join()
