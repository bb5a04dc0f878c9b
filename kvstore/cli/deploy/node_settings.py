"""A bundle's settings.toml, which the operator edits, and the node.toml that each host gets from it."""

import difflib
import json
import tomllib
from collections.abc import Mapping
from typing import Any

from kvstore.cli.deploy.description import ETC, ETCD_PORT, LOGS, SETTINGS_FILE, Bundle, Host
from kvstore.cli.server.settings import SETTINGS
from kvstore.server.config.node import Phase

_HEADER = """\
# Further settings for every node; `kvstore serve --help` lists them.
# After a change, run `kvctl bundle` on this directory, and install each host's folder again.
"""
TEMPLATE = f"""\
{_HEADER}
# memory = "2GiB"
# log-format = "json"
# audit-log = "{LOGS}/audit.log"

# Settings for one host go last:
# [host.n1]
# memory = "4GiB"
"""
FILES = {  # by setting
    "tls-ca": "ca.crt",
    "tls-cert": "node.crt",
    "tls-key": "node.key",
    "cluster-secret-file": "secret",
    "root-token-file": "root-token",
    "initial-credentials": "credentials.json",
}
PROTECTIONS = {  # by the setting of its mode
    "secret-mode": "a cluster secret",
    "tls-mode": "TLS",
    "auth-mode": "authentication",
}
MEMBERS = "initial-cluster"
DECIDED = {*FILES, MEMBERS, "name", "data", "processes", "advertise", "join", "labels", "insecure"}
DECIDED |= {"first-start-file", "new-cluster"}  # the unit sets the first, and the second would defeat it
_PARSERS = {setting.name: setting.parse for setting in SETTINGS}


def parse_settings(text: str, bundle: Bundle) -> dict[str, dict[str, Any]]:
    """The further settings of each host. Raises ValueError."""
    try:
        table = tomllib.loads(text)
    except RecursionError:
        raise ValueError("nested too deeply") from None
    own = table.pop("host", {})
    if not isinstance(own, dict) or not all(isinstance(one, dict) for one in own.values()):
        raise ValueError("a host's settings belong in a table [host.NAME]")
    if unknown := own.keys() - {host.name for host in bundle.hosts}:
        raise ValueError(f"the bundle has no host {min(unknown)!r}; delete its table, or quote a name that has a dot")
    return {host.name: _checked(table) | _checked(own.get(host.name, {})) for host in bundle.hosts}


def _checked(table: Mapping[str, Any]) -> dict[str, Any]:
    values = {}
    for key, value in table.items():
        name = key.replace("_", "-")
        if name in DECIDED:
            raise ValueError(f"{key} is set by kvctl bundle")
        if name not in _PARSERS:
            close = difflib.get_close_matches(name, _PARSERS, n=1)
            raise ValueError(f"unknown setting {key!r}" + (f"; did you mean {close[0]!r}?" if close else ""))
        if name in values:
            raise ValueError(f"{name} is set twice, with dashes and with underscores")
        try:
            _PARSERS[name](value)
            tomllib.loads(_line(name, value))
        except (TypeError, ValueError) as error:
            raise ValueError(f"{key}: {error}") from None
        values[name] = value
    return values


def settings_toml(by_host: Mapping[str, Mapping[str, Any]]) -> str:
    """The inverse of `parse_settings`."""
    first, *others = by_host.values()
    shared = {name: value for name, value in first.items() if all(one.get(name) == value for one in others)}
    text = f"{_HEADER}\n" + "".join(_line(name, value) for name, value in shared.items())
    for host, values in by_host.items():
        if own := "".join(_line(name, value) for name, value in values.items() if name not in shared):
            text += f"\n[host.{json.dumps(host)}]\n{own}"
    return text


def node_toml(bundle: Bundle, host: Host, further: Mapping[str, Any]) -> str:
    header = f"# Written by kvctl bundle. Put changes in the bundle's {SETTINGS_FILE}: this file gets replaced.\n"
    settings = {**derived_settings(bundle, host), **further}
    if any(further.get(mode, Phase.REQUIRE) != Phase.REQUIRE for mode in PROTECTIONS):
        settings["insecure"] = True  # until the rollout is finished
    return header + "".join(_line(*setting) for setting in settings.items())


def derived_settings(bundle: Bundle, host: Host) -> dict[str, Any]:
    """Every host lists all hosts as initial members, whenever it was added.

    Invariant: a node with an empty directory joins the cluster of any listed host, and forms a new one only if all of
    them answer that they never had one. So the same folder serves the first start, a replacement and a rebuild.
    """
    return {
        "name": host.name,
        "listen": listen(host),
        "advertise": host.at(host.port),
        "processes": bundle.processes,
        "labels": ",".join(f"{name}={value}" for name, value in {"host": host.name, **host.labels}.items()),
        MEMBERS: ",".join(f"{one.name}={one.at(one.port)}" for one in bundle.hosts),
        **({"etcd-listen": listen(host, ETCD_PORT)} if bundle.etcd else {}),
        **({"initial-role": "standby"} if bundle.archive and bundle.archive.standby else {}),
        **{setting: str(ETC / name) for setting, name in FILES.items()},
    }


def listen(host: Host, port: int | None = None) -> str:
    """On all interfaces, because the host's name may resolve to loopback on the host itself."""
    return f"{'[::]' if host.is_ipv6 else '0.0.0.0'}:{port or host.port}"


def _line(name: str, value: object) -> str:
    return f"{name} = {json.dumps(value, ensure_ascii=False)}\n"  # JSON's scalars and arrays are also TOML's
