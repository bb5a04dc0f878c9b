"""The JSON schemas of the administrative documents and requests, derived from their types.

Invariant: a schema keeps its name, and a nested object stays inline. Generated clients name their types after both.
"""

from typing import Any

import msgspec

from kvstore.base import documents
from kvstore.base.documents.verdict import Verdict
from kvstore.server.api.rest.admin import JoinBody, MergeBody, NodeBody, SplitBody
from kvstore.server.api.rest.keyspaces import KeyspaceBody, LimitsBody
from kvstore.server.api.rest.placement import ScatterBody

Json = dict[str, Any]

REFERENCE = "#/components/schemas/{name}"

TYPES: dict[str, Any] = {
    "Status": documents.Status,
    "Verdict": Verdict,
    "DiskFinding": documents.DiskFinding,
    "Health": documents.Alive,
    "Ready": documents.Ready,
    "Defrag": documents.Defrag,
    "StoreTime": documents.StoreTime,
    "Members": list[documents.Member],
    "Join": JoinBody,
    "Joined": documents.Joined,
    "MemberRemoved": documents.MemberRemoved,
    "HostRemoved": documents.HostRemoved,
    "Drain": documents.Drain,
    "DrainEnded": documents.DrainEnded,
    "Routes": documents.Routes,
    "Shards": list[documents.Shard],
    "NodeBody": NodeBody,
    "LeaderTransferred": documents.LeaderTransferred,
    "ReplicaAdded": documents.ReplicaAdded,
    "ReplicaRemoved": documents.ReplicaRemoved,
    "SplitBody": SplitBody,
    "Split": documents.Split,
    "MergeBody": MergeBody,
    "Merge": documents.Merge,
    "ConsistencyReport": documents.ConsistencyReport,
    "ReplicaHash": documents.ReplicaHash,
    "Operators": list[documents.Operator],
    "Operator": documents.Operator,
    "ScatterBody": ScatterBody,
    "Scatter": documents.Scatter,
    "Settings": documents.Settings,
    "Keyspaces": list[documents.Keyspace],
    "KeyspaceBody": KeyspaceBody,
    "KeyspaceDone": documents.KeyspaceDone,
    "LimitsBody": LimitsBody,
    "KeyspaceLimits": documents.KeyspaceLimits,
    "KeyspaceDeleted": documents.KeyspaceDeleted,
    "RestoreMark": documents.RestoreMark,
    "Archives": list[documents.Archive],
    "ArchiveDone": documents.ArchiveDone,
    "Ancestors": documents.Ancestors,
    "Standby": documents.Standby,
    "SiteChanged": documents.SiteChanged,
    "Caller": documents.Caller,
    "Credentials": list[documents.Credential],
    "Credential": documents.UpdatedCredential,
    "IssuedToken": documents.IssuedToken,
    "Revoked": documents.Revoked,
    "PolicyImported": documents.PolicyImported,
    "Requirements": documents.Requirements,
}
"""By the name of the schema."""

_REFERENCED = (
    "DiskFinding",
    "ConsistencyReport",
    "ReplicaHash",
    "Operator",
    "GrantEntry",
)  # the exceptions to inlining
_EXTENSIBLE = ("Status", "Members", "Verdict")  # the others allow no further fields


def administrative_schemas() -> Json:
    tops, classes = msgspec.json.schema_components(TYPES.values(), ref_template=REFERENCE)
    return {name: _expanded(top, classes, name) for name, top in zip(TYPES, tops, strict=True)}


def _expanded(schema: Json, classes: Json, owner: str) -> Json:
    """`owner` is the name of the schema that this one is part of."""
    schema = dict(schema)
    name = schema.get("$ref", "").rpartition("/")[2]
    if name and (name == owner or name not in _REFERENCED):
        schema = classes[name] | schema
        del schema["$ref"], schema["title"]
    if choices := schema.pop("anyOf", None):
        schema = _united([_expanded(one, classes, owner) for one in choices]) | schema
    for keyword in ("items", "additionalProperties"):
        if isinstance(schema.get(keyword), dict):
            schema[keyword] = _expanded(schema[keyword], classes, owner)
    if "properties" in schema:
        fields = {name: _expanded(field, classes, owner) for name, field in schema["properties"].items()}
        required = set(schema["required"])
        for name in fields.keys() - required:
            fields[name].pop("default", None)  # TypeScript's generator would require the field
        schema |= {"properties": fields, "required": sorted(required)}
        schema.setdefault("additionalProperties", owner in _EXTENSIBLE)
    return schema


def _united(choices: list[Json]) -> Json:
    """One schema with several types, for which generators make a plain field instead of a union."""
    kinds = [one["type"] for one in choices]
    if "integer" in kinds and "number" in kinds:  # a request may write an integer as 3.0
        kinds.remove("number")
    united = {keyword: value for one in choices for keyword, value in one.items()}
    return united | {"type": kinds if len(kinds) > 1 else kinds[0]}
