"""The configuration reference: settings of a node, settings of the cluster, bounds and error codes, from the code."""

from __future__ import annotations

import ast
import inspect
from dataclasses import fields
from pathlib import Path

import msgspec

from kvstore.base import limits
from kvstore.base.config import NodeConfig
from kvstore.base.errors import CODES
from kvstore.cli.settings import LOG_FORMATS, LOG_LEVELS, SETTINGS, Setting
from kvstore.meta import settings as thresholds
from kvstore.meta.settings import DEFAULTS, Thresholds

HEAD = """# Configuration reference

Made from the code of this version. A setting of a node comes from its flag, else from its variable, else from the TOML
file that `--config` or `KVSTORE_CONFIG` names, else it is the default; [operations](operations.md#settings) says more.
Settings of the cluster are one for all nodes, and change while it runs: `kvctl settings set NAME=VALUE`.

## Settings of a node

"""


def page() -> str:
    parts = [HEAD, *map(_setting, SETTINGS), _cluster_settings(), _bounds(), _errors()]
    return "\n".join(parts)


def default_of(setting: Setting) -> str:
    """As people read it."""
    log = {"log-format": LOG_FORMATS[0], "log-level": LOG_LEVELS[1]}
    if setting.name in log:
        return f"`{log[setting.name]}`"
    field = {one.name: one for one in fields(NodeConfig)}[setting.field]
    value = field.default
    if setting.name in ("name", "data"):
        return "none: it must be given"
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, int):
        return f"`{value}`"
    return f"`{value}`" if isinstance(value, str | Path) and str(value) else "none"


def _setting(setting: Setting) -> str:
    text = setting.help.rpartition(" [")[0] if setting.help.endswith("]") else setting.help
    flag = f"{setting.flag} {setting.metavar}".strip()
    return (
        f"### {setting.name}\n\n{text}\n\n"
        f"| flag | variable | in the file | default |\n|---|---|---|---|\n"
        f"| `{flag.replace('|', chr(92) + '|')}` | `{setting.variable}` | `{setting.name}` | {default_of(setting)} |\n"
    )


def _explained(owner: type) -> dict[str, str]:
    """The texts below the fields of a class, by field."""
    (tree,) = ast.parse(inspect.getsource(owner)).body
    assert isinstance(tree, ast.ClassDef)
    found: dict[str, str] = {}
    for before, after in zip(tree.body, tree.body[1:], strict=False):
        if isinstance(before, ast.AnnAssign) and isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant):
            assert isinstance(before.target, ast.Name)
            found[before.target.id] = " ".join(str(after.value.value).split())
    return found


def _cluster_settings() -> str:
    texts, schema = _explained(Thresholds), msgspec.json.schema(Thresholds)
    described = schema["$defs"]["Thresholds"]["properties"]
    rows = []
    for name in thresholds.NAMES:
        row = described[name]
        low, high = row.get("minimum", row.get("exclusiveMinimum", "")), row.get("maximum", "")
        span = f"{low} to {high}" if high != "" else "true, false"
        rows.append(f"| `{name}` | {getattr(DEFAULTS, name)} | {span} | {texts.get(name, '')} |")
    head = (inspect.getdoc(Thresholds) or "").replace("Settings of the whole cluster. ", "")
    table = "| name | default | range | |\n|---|---|---|---|\n"
    factor = "\n`replication_factor/KEYSPACE` is the same for one keyspace.\n"
    return f"## Settings of the cluster\n\n{head}\n\n{table}" + "\n".join(rows) + f"\n{factor}"


def _bounds() -> str:
    """Everything of base/limits.py that has a reason beside it."""
    rows = []
    for line in inspect.getsource(limits).splitlines():
        name, _, rest = line.partition(" = ")
        _, hash_, reason = rest.partition("  # ")
        if name.isupper() and hash_:
            value = getattr(limits, name)
            rows.append(f"| `{name}` | {value:,} | {reason} |" if isinstance(value, int | float) else "")
    table = "| name | value | |\n|---|---|---|\n"
    return "## Bounds\n\nOf the program; not to be set.\n\n" + table + "\n".join(filter(None, rows)) + "\n"


def _errors() -> str:
    rows = [
        f"| `{code.name}` | {info.http_status} | {'failed' if info.definite else 'unknown'} | {info.retry.value} "
        f"| {info.meaning} {info.hint} |"
        for code, info in CODES.items()
    ]
    head = "## Error codes\n\nThe same for all ways to the store. An outcome of *failed* is certain.\n\n"
    return head + "| code | HTTP | outcome | retry | |\n|---|---|---|---|---|\n" + "\n".join(rows) + "\n"
