"""Finds the fields that an import does not store, although they change what a record's key or value means.

Their units and scope differ between programs ("ttl" can be seconds, or the data of a DNS record), so none is converted.
"""

import functools
import re
from typing import Any

from kvstore.cli.records import BadLine

PAIR_FIELDS = ("key", "value", "key_base64", "value_base64")
STORED_FIELDS = (*PAIR_FIELDS, "ttl_ms")
CONSUL_FIELDS = ("flags", "namespace", "partition")
_NAME_CHARS_MAX = 100  # a longer name is no program's mark
_WORD = re.compile(r"[A-Z]+(?![a-z])[0-9]*|[A-Z]?[a-z]+[0-9]*|[0-9]+")
_EXPIRY = "is an expiry; give the time left as ttl_ms, in milliseconds"
_MEANINGS = {
    re.compile(r"\b(p?ttl|p?expir|time ?to ?live|valid ?(until|to)\b|max ?age\b)"): _EXPIRY,
    re.compile(r"^lease ?(id)?$"): "is a lease, without which the key never expires; an etcd snapshot keeps leases",
    re.compile(r"^((is|key|value|content|transfer) ?)*(base ?64|b64|encod(ing|ed)|compress(ion|ed))( ?encoded)?$"): (
        "marks encoded data; put base64 in key_base64 and value_base64"
    ),
    re.compile(r"^(is ?)?(deleted|tombstone)( ?at)?$"): "marks a deleted key, and an import deletes nothing",
    re.compile(r"^(db|database|keyspace|label|namespace)$"): "may tell equal keys apart; put it into the key",
}
"""By the words of a field's name."""
_UNSET = frozenset(
    ("", "0", "0.0", "-1", "false", "no", "none", "null", "never", "[]", "{}", "utf-8", "utf8", "text", "plain",
     "default")
)  # fmt: skip


def meaning_of(name: str) -> str:
    """What a field of this name says about its record, or "" if it can be ignored."""
    return "" if name in STORED_FIELDS or len(name) > _NAME_CHARS_MAX else _meaning_of(name)


@functools.lru_cache(maxsize=1_024)
def _meaning_of(name: str) -> str:
    words = " ".join(_WORD.findall(name)).lower()
    return next((meaning for pattern, meaning in _MEANINGS.items() if pattern.search(words)), "")


def check_other_fields(fields: dict[str, Any], *, is_consul: bool, has_ttl: bool) -> None:
    """Raises BadLine if storing the record would lose the meaning of a field."""
    for name, value in fields.items():
        meaning = meaning_of(name)
        if is_consul and name in CONSUL_FIELDS and value != "default":
            meaning = "is Consul's, and has no equivalent here"
        if meaning and not (has_ttl and meaning is _EXPIRY) and str(value).strip().lower() not in _UNSET:
            raise BadLine(f"the field {name!r} {meaning}; or drop it with --ignore-field {name!r}")
