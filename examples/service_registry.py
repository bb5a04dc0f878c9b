"""Service discovery: instances register with a TTL, and a watch keeps a local copy of the registry.

Start a cluster with `kvstore dev`, then run `python examples/service_registry.py 127.0.0.1:7001`.
"""

import sys
from collections.abc import Iterator

from kvstore.client import Compacted, SyncClient


def follow(kv: SyncClient, prefix: str) -> Iterator[list[str]]:
    """Yield the registered addresses now, and after every change."""
    while True:
        addresses: dict[bytes, str] = {}
        listed = False
        try:
            with kv.watch(prefix=prefix, initial=True, progress=True) as events:
                for event in events:
                    if event.type == "progress":
                        if listed:
                            continue
                        listed = True
                    elif event.value is None:
                        del addresses[event.key]
                    else:
                        addresses[event.key] = event.value.decode()
                    if listed:
                        yield sorted(addresses.values())
        except Compacted:
            continue  # too far behind: list again


def main(endpoints: str) -> None:
    with SyncClient(endpoints, timeout=30) as kv:
        kv.put("services/web/a", "web-a:80", ttl=300)  # a live instance renews this with set_ttl
        registry = follow(kv, "services/web/")
        print("at start:", next(registry))
        kv.put("services/web/b", "web-b:80", ttl=0.2)  # this one never renews
        print("b joined:", next(registry))
        print("b expired:", next(registry))


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7001")
