"""An application for a pod of test_kubelet.py. It prints `ok` after each round, or else what went wrong."""

import json
import ssl
import time
import urllib.request
from pathlib import Path

from kvstore.client import KVError, SyncClient

CA, TOKEN = "/credentials/ca.crt", Path("/credentials/root-token").read_text().strip()
TLS = ssl.create_default_context(cafile=CA)


def count_over_rest():
    """Without a retry, and on a new connection, which the Service may give to any of its pods."""
    url = "https://kvstore-client.db.svc:7001/v1/incr/default/counter"
    request = urllib.request.Request(url, method="POST", headers={"Authorization": f"Bearer {TOKEN}"})
    with urllib.request.urlopen(request, context=TLS, timeout=10) as response:
        return json.load(response)["value"]


def main():
    with SyncClient("https://kvstore.db.svc:7001", ca_file=CA, token=TOKEN) as kv, kv.lease(ttl=10) as lease:
        count = kv.incr("counter")
        while True:
            time.sleep(0.2)
            try:
                expected, count = count + 2, count_over_rest() and kv.incr("counter")
                print("ok" if count == expected and not lease.lost else f"{count=}, {expected=}, {lease.lost=}")
            except (KVError, OSError) as error:
                print(time.strftime("%T"), repr(error))


if __name__ == "__main__":
    main()
