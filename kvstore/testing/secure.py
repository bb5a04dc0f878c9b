"""Throwaway credentials for a cluster that runs with a secret, TLS and authentication, and its clients' options."""

import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from kvstore.server.transport.certificates import make_ca, make_node


def secure_flags(folder: Path, hosts: Sequence[str] = ("127.0.0.1",)) -> list[str]:
    """Create `folder` with ca.crt, node.crt, node.key, root-token and secret. Returns the `kvstore serve` flags."""
    folder.mkdir(mode=0o700, parents=True)
    ca = make_ca()
    (folder / "ca.crt").write_bytes(ca.cert)
    make_node(ca, "node", hosts).write(folder, "node")
    for name in ("root-token", "secret"):
        (folder / name).write_text(secrets.token_urlsafe(32))
    files = {
        "--tls-ca": "ca.crt",
        "--tls-cert": "node.crt",
        "--tls-key": "node.key",
        "--root-token-file": "root-token",
        "--cluster-secret-file": "secret",
    }
    return [word for flag, name in files.items() for word in (flag, str(folder / name))]


def client_options(defaults: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """`options` with the cluster's CA, and with its root token unless they choose an identity, even `token=None`."""
    if options.get("connector") is not None:
        return dict(options)
    if options.keys() & {"token", "token_file", "cert_file"}:
        defaults = {"ca_file": defaults.get("ca_file")}
    return {**defaults, **options}
