"""Raw HTTP requests, and the list of all RPCs."""

import contextlib
import http.client
import json
from unittest.mock import Mock

from kvstore.server.api.etcd import election, kv, lease, lock, watch
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.endpoint import Endpoint
from kvstore.server.api.etcd.snapshot import Snapshots


def fetch(address, path, body=None, headers=None, *, method=None, tls=None):
    """The status and the first line of the response, parsed if it is JSON."""
    if tls is None:
        connection = http.client.HTTPConnection(address, timeout=60)
    else:
        connection = http.client.HTTPSConnection(address, timeout=60, context=tls)
    with contextlib.closing(connection):
        body = json.dumps(body) if isinstance(body, dict) else body
        connection.request(method or ("GET" if body is None else "POST"), path, body, headers or {})
        with connection.getresponse() as response:
            line = response.readline().decode()
            return response.status, json.loads(line) if line.startswith("{") else line


def all_methods():
    data = [method for module in (kv, watch, lock, election) for method in module.methods(Batcher())]
    data += lease.methods(Mock(), Mock(), Mock(), Mock())
    needs = ("backups", "pieces", "relay", "availability", "authenticator", "metrics", "folder", "disk_space")
    data += Snapshots(**dict.fromkeys(needs, Mock())).methods()
    parts = dict.fromkeys(("service", "availability", "authenticator", "admin", "client_urls", "disk_full"), Mock())
    return list(Endpoint("etcd", data, fixed=True, cluster_id="", node_name="", **parts).methods.values())
