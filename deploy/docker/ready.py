#!/usr/bin/env python3
"""Container health check: exits with 0 if `GET /readyz` succeeds.

It runs every few seconds, so it uses a plain socket, which needs less CPU time than importing http.client.
"""

import os
import socket
import sys

port = os.environ.get("KVSTORE_LISTEN", "127.0.0.1:7001").rpartition(":")[2]


def ask(*, tls: bool) -> str:
    connection = socket.create_connection(("127.0.0.1", int(port)), timeout=3)
    if tls:
        import ssl

        # No verification: the request stays on loopback, which the certificate need not name, and carries no secret.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection = context.wrap_socket(connection)
    with connection:
        connection.sendall(b"GET /readyz HTTP/1.0\r\n\r\n")
        return connection.makefile("rb").read(1_000).decode(errors="replace")


try:
    answer = ask(tls=False)
    if "requires TLS" in answer:
        answer = ask(tls=True)
except OSError as error:
    sys.exit(f"127.0.0.1:{port}: {error}")
head, _, body = answer.partition("\r\n\r\n")
status = head.partition("\r\n")[0]
sys.stdout.write(f"{status} {body}")
sys.exit(" 200 " not in status)
