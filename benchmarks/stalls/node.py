"""`kvstore serve`, watched: `python -m benchmarks.stalls.node serve ...`, with the file to write to in WATCH_OUT."""

from __future__ import annotations

import os
from pathlib import Path

from benchmarks.stalls.watch import Watch
from kvstore.cli.main import kvstore
from kvstore.cli.server import serve
from kvstore.cli.server.settings import ServeSettings

OUT = "WATCH_OUT"

run_node = serve.run_node


async def run_watched(settings: ServeSettings) -> int:
    Watch(Path(os.environ[OUT])).start()
    return await run_node(settings)


if __name__ == "__main__":
    serve.run_node = run_watched
    kvstore(prog_name="kvstore")
