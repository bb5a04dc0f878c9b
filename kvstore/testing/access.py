"""Client options for a test cluster that has authentication or TLS."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def client_options(defaults: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """`options` with the cluster's CA, and with its root token unless they choose an identity, even `token=None`."""
    if options.get("connector") is not None:
        return dict(options)
    if options.keys() & {"token", "token_file", "cert_file"}:
        defaults = {"ca_file": defaults.get("ca_file")}
    return {**defaults, **options}
