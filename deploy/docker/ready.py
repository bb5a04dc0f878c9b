"""Container health check: exits with 0 if `GET /readyz` succeeds.

It runs every two seconds, and the image has no precompiled standard library. A plain socket needs a third of the CPU
time that importing http.client would.
"""

import os
import socket
import sys

port = os.environ.get("KVSTORE_LISTEN", "127.0.0.1:7001").rpartition(":")[2]
try:
    with socket.create_connection(("127.0.0.1", int(port)), timeout=3) as connection:
        connection.sendall(b"GET /readyz HTTP/1.0\r\n\r\n")
        answer = connection.makefile("rb").read(1_000).decode(errors="replace")
except OSError as error:
    sys.exit(f"127.0.0.1:{port}: {error}")
head, _, body = answer.partition("\r\n\r\n")
status = head.partition("\r\n")[0]
sys.stdout.write(f"{status} {body}")
sys.exit(" 200 " not in status)
