"""The configuration reference: node settings, cluster settings, limits and error codes."""

import ast
import inspect
from dataclasses import fields
from pathlib import Path

import msgspec

from kvstore.base import limits
from kvstore.base.errors import CODES
from kvstore.cli.server.settings import LOG_FORMATS, LOG_LEVELS, SETTINGS, Setting
from kvstore.server.config.node import NodeConfig
from kvstore.server.meta import settings as thresholds
from kvstore.server.meta.settings import DEFAULTS, Thresholds

HEAD = """# Configuration reference

Generated from the code. For [node settings](operations.md#settings), a flag overrides an environment variable, which
overrides the TOML file named by `--config` or `KVSTORE_CONFIG`.

## Node settings

"""


def page() -> str:
    parts = [HEAD, *map(_setting, SETTINGS), _cluster_settings(), _limits(), _errors()]
    return "\n".join(parts)


def default_of(setting: Setting) -> str:
    """Format a setting's default as Markdown."""
    others = {"log-format": LOG_FORMATS[0], "log-level": LOG_LEVELS[1], "processes": 1}
    if setting.name in others:
        return f"`{others[setting.name]}`"
    if setting.name == "initial-credentials":
        return "none"
    field = {one.name: one for one in fields(NodeConfig)}[setting.field]
    value = field.default
    if setting.name in ("name", "data"):
        return "required"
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
        f"| Flag | Environment variable | TOML key | Default |\n|---|---|---|---|\n"
        f"| `{flag.replace('|', chr(92) + '|')}` | `{setting.variable}` | `{setting.name}` | {default_of(setting)} |\n"
    )


def _field_docstrings(owner: type) -> dict[str, str]:
    """Map each field of a class to its docstring."""
    (tree,) = ast.parse(inspect.getsource(owner)).body
    assert isinstance(tree, ast.ClassDef)
    found: dict[str, str] = {}
    for before, after in zip(tree.body, tree.body[1:], strict=False):
        if isinstance(before, ast.AnnAssign) and isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant):
            assert isinstance(before.target, ast.Name)
            found[before.target.id] = " ".join(str(after.value.value).split())
    return found


def _cluster_settings() -> str:
    texts, schema = _field_docstrings(Thresholds), msgspec.json.schema(Thresholds)
    described = schema["$defs"]["Thresholds"]["properties"]
    rows = []
    for name in thresholds.NAMES:
        row = described[name]
        low, high = row.get("minimum", row.get("exclusiveMinimum", "")), row.get("maximum", "")
        span = f"{low} to {high}" if high != "" else "true, false"
        rows.append(f"| `{name}` | {getattr(DEFAULTS, name)} | {span} | {texts.get(name, '')} |")
    head = inspect.getdoc(Thresholds) or ""
    head += "\n\nChange them at runtime with `kvctl settings set NAME=VALUE`."
    table = "| Name | Default | Range | Description |\n|---|---|---|---|\n"
    factor = "\n`replication_factor/KEYSPACE` overrides the replication factor for one keyspace.\n"
    return f"## Cluster settings\n\n{head}\n\n{table}" + "\n".join(rows) + f"\n{factor}"


def _limits() -> str:
    """Tabulate the numeric constants of base/limits.py that have a trailing comment."""
    rows = []
    for line in inspect.getsource(limits).splitlines():
        name, _, rest = line.partition(" = ")
        _, hash_, reason = rest.partition("  # ")
        if name.isupper() and hash_:
            value = getattr(limits, name)
            rows.append(f"| `{name}` | {value:,} | {reason} |" if isinstance(value, int | float) else "")
    table = "| Name | Value | Description |\n|---|---|---|\n"
    return "## Limits\n\nThese constants are built in.\n\n" + table + "\n".join(filter(None, rows)) + "\n"


def _errors() -> str:
    rows = [
        f"| `{code.name}` | {info.http_status} | {'failed' if info.definite else 'unknown'} | {info.retry.value} "
        f"| {info.meaning} {info.hint} |"
        for code, info in CODES.items()
    ]
    head = "## Error codes\n\nAll APIs share these codes. The outcome *failed* means that nothing was applied.\n\n"
    return head + "| Code | HTTP | Outcome | Retry | Description |\n|---|---|---|---|---|\n" + "\n".join(rows) + "\n"
