"""The protobuf messages of the etcd v3 API, as attributes of this module: `messages.PutRequest`.

The classes are built from the tables below, so there is no generated code to tie the package to one protobuf version.
Enum values are attributes of their message, as in `Compare.EQUAL`.

Invariant: the descriptors are in a private pool, so an etcd client in the same process can register its own.
Source: names and numbers are those of etcd 3.5's wire format.
"""

from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_HEADER = "1 header ResponseHeader"

# A field is "NUMBER NAME TYPE", followed by the name of its oneof if it has one. "TYPE[]" is repeated.
_FIELDS = {
    "Empty": "",
    "ResponseHeader": "1 cluster_id uint64, 2 member_id uint64, 3 revision int64, 4 raft_term uint64",
    "KeyValue": """1 key bytes, 2 create_revision int64, 3 mod_revision int64, 4 version int64, 5 value bytes,
        6 lease int64""",
    # KV
    "RangeRequest": """1 key bytes, 2 range_end bytes, 3 limit int64, 4 revision int64, 5 sort_order SortOrder,
        6 sort_target SortTarget, 7 serializable bool, 8 keys_only bool, 9 count_only bool, 10 min_mod_revision int64,
        11 max_mod_revision int64, 12 min_create_revision int64, 13 max_create_revision int64""",
    "RangeResponse": f"{_HEADER}, 2 kvs KeyValue[], 3 more bool, 4 count int64",
    "RangeStreamResponse": "1 range_response RangeResponse",
    "PutRequest": "1 key bytes, 2 value bytes, 3 lease int64, 4 prev_kv bool, 5 ignore_value bool, 6 ignore_lease bool",
    "PutResponse": f"{_HEADER}, 2 prev_kv KeyValue",
    "DeleteRangeRequest": "1 key bytes, 2 range_end bytes, 3 prev_kv bool",
    "DeleteRangeResponse": f"{_HEADER}, 2 deleted int64, 3 prev_kvs KeyValue[]",
    "RequestOp": """1 request_range RangeRequest request, 2 request_put PutRequest request,
        3 request_delete_range DeleteRangeRequest request, 4 request_txn TxnRequest request""",
    "ResponseOp": """1 response_range RangeResponse response, 2 response_put PutResponse response,
        3 response_delete_range DeleteRangeResponse response, 4 response_txn TxnResponse response""",
    "Compare": """1 result CompareResult, 2 target CompareTarget, 3 key bytes, 4 version int64 target_union,
        5 create_revision int64 target_union, 6 mod_revision int64 target_union, 7 value bytes target_union,
        8 lease int64 target_union, 64 range_end bytes""",
    "TxnRequest": "1 compare Compare[], 2 success RequestOp[], 3 failure RequestOp[]",
    "TxnResponse": f"{_HEADER}, 2 succeeded bool, 3 responses ResponseOp[]",
    "CompactionRequest": "1 revision int64, 2 physical bool",
    "CompactionResponse": _HEADER,
    # Watch
    "Event": "1 type EventType, 2 kv KeyValue, 3 prev_kv KeyValue",
    "WatchRequest": """1 create_request WatchCreateRequest request_union,
        2 cancel_request WatchCancelRequest request_union, 3 progress_request WatchProgressRequest request_union""",
    "WatchCreateRequest": """1 key bytes, 2 range_end bytes, 3 start_revision int64, 4 progress_notify bool,
        5 filters FilterType[], 6 prev_kv bool, 7 watch_id int64, 8 fragment bool""",
    "WatchCancelRequest": "1 watch_id int64",
    "WatchProgressRequest": "",
    "WatchResponse": f"""{_HEADER}, 2 watch_id int64, 3 created bool, 4 canceled bool, 5 compact_revision int64,
        6 cancel_reason string, 7 fragment bool, 11 events Event[]""",
    # Lease
    "LeaseGrantRequest": "1 TTL int64, 2 ID int64",
    "LeaseGrantResponse": f"{_HEADER}, 2 ID int64, 3 TTL int64, 4 error string",
    "LeaseRevokeRequest": "1 ID int64",
    "LeaseRevokeResponse": _HEADER,
    "LeaseKeepAliveRequest": "1 ID int64",
    "LeaseKeepAliveResponse": f"{_HEADER}, 2 ID int64, 3 TTL int64",
    "LeaseTimeToLiveRequest": "1 ID int64, 2 keys bool",
    "LeaseTimeToLiveResponse": f"{_HEADER}, 2 ID int64, 3 TTL int64, 4 grantedTTL int64, 5 keys bytes[]",
    "LeaseLeasesRequest": "",
    "LeaseStatus": "1 ID int64",
    "LeaseLeasesResponse": f"{_HEADER}, 2 leases LeaseStatus[]",
    # Lock and Election
    "LockRequest": "1 name bytes, 2 lease int64",
    "LockResponse": f"{_HEADER}, 2 key bytes",
    "UnlockRequest": "1 key bytes",
    "UnlockResponse": _HEADER,
    "LeaderKey": "1 name bytes, 2 key bytes, 3 rev int64, 4 lease int64",
    "CampaignRequest": "1 name bytes, 2 lease int64, 3 value bytes",
    "CampaignResponse": f"{_HEADER}, 2 leader LeaderKey",
    "LeaderRequest": "1 name bytes",
    "LeaderResponse": f"{_HEADER}, 2 kv KeyValue",
    "ProclaimRequest": "1 leader LeaderKey, 2 value bytes",
    "ProclaimResponse": _HEADER,
    "ResignRequest": "1 leader LeaderKey",
    "ResignResponse": _HEADER,
    # Cluster and Maintenance
    "Member": "1 ID uint64, 2 name string, 3 peerURLs string[], 4 clientURLs string[], 5 isLearner bool",
    "MemberListRequest": "1 linearizable bool",
    "MemberListResponse": f"{_HEADER}, 2 members Member[]",
    "StatusRequest": "",
    "StatusResponse": f"""{_HEADER}, 2 version string, 3 dbSize int64, 4 leader uint64, 5 raftIndex uint64,
        6 raftTerm uint64, 7 raftAppliedIndex uint64, 8 errors string[], 9 dbSizeInUse int64, 10 isLearner bool""",
    "AlarmRequest": "1 action AlarmAction, 2 memberID uint64, 3 alarm AlarmMember.AlarmType",
    "AlarmMember": "1 memberID uint64, 2 alarm AlarmType",
    "AlarmResponse": f"{_HEADER}, 2 alarms AlarmMember[]",
    "DefragmentRequest": "",
    "DefragmentResponse": _HEADER,
    "HashRequest": "",
    "HashResponse": f"{_HEADER}, 2 hash uint32",
    "HashKVRequest": "1 revision int64",
    "HashKVResponse": f"{_HEADER}, 2 hash uint32, 3 compact_revision int64",
    "MoveLeaderRequest": "1 targetID uint64",
    "MoveLeaderResponse": _HEADER,
    "SnapshotRequest": "",
    "SnapshotResponse": f"{_HEADER}, 2 remaining_bytes uint64, 3 blob bytes",
    # Auth
    "AuthenticateRequest": "1 name string, 2 password string",
    "AuthenticateResponse": f"{_HEADER}, 2 token string",
    "AuthStatusRequest": "",
    "AuthStatusResponse": f"{_HEADER}, 2 enabled bool, 3 authRevision uint64",
    # grpc.health.v1
    "HealthCheckRequest": "1 service string",
    "HealthCheckResponse": "1 status ServingStatus",
}

# Values are numbered from 0.
_ENUMS = {
    "RangeRequest.SortOrder": "NONE ASCEND DESCEND",
    "RangeRequest.SortTarget": "KEY VERSION CREATE MOD VALUE",
    "Compare.CompareResult": "EQUAL GREATER LESS NOT_EQUAL",
    "Compare.CompareTarget": "VERSION CREATE MOD VALUE LEASE",
    "Event.EventType": "PUT DELETE",
    "WatchCreateRequest.FilterType": "NOPUT NODELETE",
    "AlarmRequest.AlarmAction": "GET ACTIVATE DEACTIVATE",
    "AlarmMember.AlarmType": "NONE NOSPACE CORRUPT",
    "HealthCheckResponse.ServingStatus": "UNKNOWN SERVING NOT_SERVING SERVICE_UNKNOWN",
}


def _add_field(message: Any, number: str, name: str, kind: str, oneof: str = "") -> None:
    field = message.field.add(name=name, number=int(number))
    field.label = field.LABEL_REPEATED if kind.endswith("[]") else field.LABEL_OPTIONAL
    kind = kind.removesuffix("[]")
    if kind.islower():
        field.type = field.Type.Value(f"TYPE_{kind.upper()}")
    else:
        field.type, field.type_name = field.TYPE_MESSAGE if kind in _FIELDS else field.TYPE_ENUM, kind
    if oneof:
        if not message.oneof_decl:
            message.oneof_decl.add(name=oneof)
        assert message.oneof_decl[0].name == oneof, "a message has at most one oneof"
        field.oneof_index = 0


def _build() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto", package="etcdserverpb", syntax="proto3")
    messages = {name: file.message_type.add(name=name) for name in _FIELDS}
    for name, fields in _FIELDS.items():
        for field in filter(None, fields.split(",")):
            _add_field(messages[name], *field.split())
    for path, values in _ENUMS.items():
        owner, name = path.split(".")
        enum = messages[owner].enum_type.add(name=name)
        for number, value in enumerate(values.split()):
            enum.value.add(name=value, number=number)
    descriptors = descriptor_pool.DescriptorPool().AddSerializedFile(file.SerializeToString()).message_types_by_name
    return {name: message_factory.GetMessageClass(descriptors[name]) for name in _FIELDS}


globals().update(_build())


def __getattr__(name: str) -> Any:
    """Defining this makes type checkers accept the classes that are built at run time."""
    raise AttributeError(f"the etcd API has no message {name}")
