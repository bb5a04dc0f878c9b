"""Service discovery: instances register under leases, and a view follows them.

Start a cluster with `kvstore dev`, then run `python examples/registry.py 127.0.0.1:7001`.
"""

import sys

from kvstore.client import SyncClient
from kvstore.recipes import Registry


def main(endpoints: str) -> None:
    with SyncClient(endpoints, timeout=30) as kv:
        web = Registry(kv, "services/web", ttl=10)
        with web.register("a", "web-a:80"), web.observe() as view:
            print("at start:", next(view))
            with web.register("b", "web-b:80"):
                print("b joined:", next(view))
            print("b left:", next(view))


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7001")
