"""The peer operations' wire format, which released nodes depend on, and their dispatch."""

import json

import pytest

from kvstore.base.errors import Invalid, Unavailable
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.admin.peers.rpc import Dispatcher, Operation
from tests.server.service.secured import secured

OPERATIONS = {name: one for name, one in vars(calls).items() if isinstance(one, Operation)}

# Each line is a name, the encoded arguments and the encoded reply. A second line adds the optional arguments.
WIRE = """
admit {"name":"n","node_id":"i","address":"a:1","labels":{"zone":"z"}} {"cluster":"c","name":"n"}
join {"name":"n","node_id":"i","address":"a:1","labels":{}} {"cluster":"c","name":"n"}
admit_replacement {SUCCESSION,"dry_run":true} {"accepted":true,"obstacle":"","final":false}
replace_member {SUCCESSION,"dry_run":false} {"accepted":false,"obstacle":"o","final":true}
confirm_majorities {"node":"i","shards":[1,2],"without":"j"} {"shards":[2]}
replicas_restored {"cluster":"c"} {"restored":true}
spare_member {"cluster":"c","node":"i"} {"accepted":false,"obstacle":"o","final":false}
whereabouts {"cluster":"c","node":"i"} {"boot":"","uptime_ms":0,"member":["i","n","a:1",7,3,{},"0.6.0"]}
note_duplicate {"cluster":"c","node":"i","second":"b:1"} {}
note_duplicate {"cluster":"c","node":"i","second":"b:1","address":"a:1"} {}
remove_node {"name":"n"} {"removed":"n","node_id":"i"}
remove_node {"name":"n","node_id":"i"} {"removed":"n","node_id":"i"}
remove_node {"name":"n","force":true} {"removed":"n","node_id":"i"}
remove_host {"name":"h","force":true} {"removed":"h","nodes":["n"]}
remove_host {"name":"h"} {"removed":"h","nodes":["n"]}
remove_host {"name":"h","node_id":"i"} {"removed":"h","nodes":["n"]}
requirements {"node":"i"} {"protections":["tls"]}
requirements {"node":"i","remove":"tls"} {"protections":[]}
records {} {"records":"kA=="}
defrag {"name":"n"} {"node":"n","released_bytes":1,"file_bytes":2,"seconds":0.5}
is_defragmenting {} {"busy":true}
member_report {"name":"n","path":"/metrics"} {"report":"text"}
relay {"address":"a:1","name":"pulse","arguments":{},"seconds":1.5} {"wall_ms":1}
pulse {} {"wall_ms":1}
lagging_voters {} {"shards":{"i":[2]}}
has_applied {"shard":2,"index":7} {"applied":true}
time_report {} {"clocks_ms":[1,2,3],"corrected":0,"clients_offset_ms":-1,"furthest_offset_ms":0,"shards":[[2,-1,0]]}
correct_time {"after":0,"stamp":9,"offset_ms":5,"lead_ms":1} {}
census {} {"driver":"n","ready":true,"nodes":{},"shards":LOADS,"operators":[]}
etcd_urls {} {"urls":{"":["http://a:2"]}}
add_replica {"shard":2,"node":"n"} {"shard":2,"added":"n"}
add_replica {"shard":2,"node":"n","conf":3} {"shard":2,"added":"n"}
remove_replica {"shard":2,"node":"n","conf":null} {"shard":2,"removed":"n"}
transfer {"shard":2,"node":"n"} {"shard":2,"leader":"n"}
transfer {"shard":2,"node":"n","lasting":true} {"shard":2,"leader":"n"}
split {"shard":2,"key":"6d","version":null} {"shard":2,"child":null,"key":"6d"}
split {"shard":2,"key":null,"version":1,"by_load":true} {"shard":2,"child":3,"key":"6d"}
new_shard_id {} {"shard":3}
merge {"shard":3,"version":1,"target":2,"target_version":4} {"shard":2,"absorbed":3}
merge_target {"shard":2} {"descriptor":[2,1,"YQ==","Yg==",4,5,[]]}
take_in {"shard":2,"commit":"90"} {"shard":2,"absorbed":3}
bar_merge {"shard":2,"merging":"90","source":"91"} {"taken_in":false}
disk_full {"node":"i"} {}
renewal_backlog {"shard":2} {}
check_consistency {"shard":2} VERDICT
allow_rebuild {"shard":2,"replica":3} {"allowed":true}
has_damage {"shard":2} {"damaged":true}
verify_copy {"node":"i","shard":2} {"intact":true}
hash_start {"node":"i","shard":2,"check":"c","after":null,"scheme":1} {"applied_index":9,"applied_term":1,"term":2}
hash_poll {"node":"i","shard":2,"check":"c"} {"index":9,"hash":null,"corrupt":false}
hash_finish {"node":"i","shard":2,"check":"c","report":VERDICT} {}
report {"report":"r"} {"full":true,"gone":[[2,1]],"version":"0.3.0","snapshot_bytes_per_second":0,"keyspaces":{"a":1}}
report {"report":"r","keyspaces":1} {"full":false,"gone":[],"version":"","snapshot_bytes_per_second":5,"keyspaces":{}}
archives {} {"archives":[{"location":"/a","interval_seconds":5.0,"age_limit_seconds":300,"keyspaces":[],\
"prune_error":null,"restored":false,"replaced_seconds":null,"shared_with":null,"archive":"5a"}]}
report_archive {"report":{"location":"/a","interval_seconds":5.0,"keyspaces":[{"number":1,"age_seconds":null}]}} {}
forget_archive {"location":"/a"} {}
ancestors {} {"ancestors":["c"],"origins":[{"cluster":"c","began_ms":1,"source":"5a","applied":["limits"],\
"promoted":true}]}
note_restore {"restored":{"clusters":["c"],"archive":"/a"}} {}
set_restoring {"name":"shop","restoring":true} {}
set_restoring {"name":"shop","restoring":true,"closes":true} {}
set_restoring {"name":"shop","restoring":true,"closes":true,"copy":true} {}
site {} {"role":"active","since_ms":0,"location":null,"problem":null,"promotable":false,"lag_limit_seconds":0.0,\
"keyspaces":[],"epoch":0,"turn":0,"following":null}
change_site {"change":{"turn":1,"id":"5a","role":"fenced"}} {"role":"fenced","epoch":1}
operators {} {"operators":[OPERATOR]}
cancel_operator {"operator":1} OPERATOR
scatter {"shards":[2],"keyspace":null} {"shards":[2],"operators":[]}
keep_in_place {"shard":2} {}
take_off {"shard":2,"node":"n","operator":0} {"operator":0,"conf":null,"warnings":[]}
merge_apart {"shard":3,"target":2,"operator":0} {"operator":1}
drain {"name":"n"} {"draining":"n"}
undrain {"name":"n"} {"draining":null,"node":"n"}
drain_progress {"name":"n"} DRAIN
drain {"name":"h","host":true} {"draining":"h"}
undrain {"name":"h","host":true} {"draining":null,"node":"h"}
drain_progress {"name":"h","host":true} DRAIN
settings {} {"settings":[]}
set_settings {"changes":{"a":null,"b":0.5,"c":true}} {"settings":[]}
add_learner {"shard":2,"node":"i","conf":0} {"seen":""}
promote {"shard":2,"node":"i","conf":1,"other":""} {"seen":"s"}
remove {"shard":2,"node":"i","conf":1} {"seen":"s"}
keyspaces {} {"keyspaces":[{"name":"a","number":1,"replication_factor":3}]}
create_keyspace {"name":"a","factor":null} CREATED
create_keyspace {"name":"a","factor":3,"settings":{"kind":"etcd","long_keys":true}} CREATED
found_shard {"record":"90"} {}
found_shard {"record":"90","policy":4} {}
learn_keyspaces {"numbers":{"a":2}} {}
resolve_keyspace {"name":"a"} {"name":"a","number":2}
delete_keyspace {"name":"a","number":2} {}
deletions {"groups":[]} {"cluster":"c","keyspaces":[2],"groups":[],"names":{"a":3}}
set_tenant {"name":"a","changes":{"suspended":true,"rate_limit":0}} {"name":"a","number":2,"quota_bytes":0,\
"rate_limit":0,"suspended":true,"history_seconds":0,"history_bytes":0,"kind":"standard","long_keys":false}
set_alarm {"number":2,"member":18446744073709551615,"kind":"NOSPACE","raised":true} {"changed":true}
tenant_usage {"report":USAGE} {"1":{"used_bytes":7}}
policy {"known":0} {}
policy {"known":-1} {"cluster":"c","policy":"kA=="}
policy {"known":7} {"ticket":"5a-1"}
policy_changed {} {}
open_site {"ticket":"5a-1"} {}
add_credentials {"entries":[CREDENTIAL]} {"skipped":["ann"]}
revoke_credential {"name":"ann","created_ms":0} {}
rotate_token {"name":"ann","old":"0a","new":"0b","grace_until_ms":0} PUBLIC_FIELDS
rotate_token {"name":"ann","old":"0a","new":"0b","grace_until_ms":0,"expires_ms":0} PUBLIC_FIELDS
set_credential_expiry {"name":"ann","created_ms":1,"expires_ms":0} PUBLIC_FIELDS
set_credential_expiry {"name":"ann","created_ms":1,"expires_ms":null,"added":[GRANT],"removed":[GRANT]} PUBLIC_FIELDS
import_limits {"entries":[TENANT]} {}
"""
NESTED = {
    "SUCCESSION": '"cluster":"c","former":"i","member":["n","j","a:1",{"zone":"z"},"",{}]',
    "VERDICT": '{"shard":2,"index":9,"status":"consistent","majority_hash":null,"replicas":[]}',
    "USAGE": '{"node":"i","sizes":[[2,true,7,0,0,0,0,true]],"rates":{"1":[1.0,0.0]},"costs":{},"watches":{},"bulk":{},'
    '"timed":{"1":[1.0,250.0]}}',
    "CREDENTIAL": '{"name":"ann","role":"admin","certificate":true}',
    "GRANT": '{"keyspace":"a*","access":"read"}',
    "TENANT": '{"keyspace":"a","rate_limit":5}',
    "LOADS": '{"id":[2],"data_bytes":[7],"reads":[0],"writes":[1]}',
    "OPERATOR": '{"id":1,"kind":"split","shard":2,"reason":"r","state":"done","error":"","age_seconds":1.5,'
    '"seconds":0.5,"steps":[],"history":[]}',
    "DRAIN": '{"node":"n","draining":true,"ready":true,"done":false,"leaders":1,"replicas":2,"bytes":3,"moving":0,'
    '"blocked":[],"unheard":[],"seconds_left":null,"can_stop":false,"needed_by":[]}',
    "CREATED": '{"name":"a","number":2,"replication_factor":3,"created":true}',
    "PUBLIC_FIELDS": '{"name":"ann","role":"","grants":[],"certificate":false,"created_ms":1,"expires_ms":null,'
    '"expired":false,"grace_until_ms":null}',
}
LINES = [line.split() for line in WIRE.strip().splitlines()]


def test_every_operation_is_pinned():
    assert {name for name, _, _ in LINES} == set(OPERATIONS)


@pytest.mark.parametrize(("name", "arguments", "reply"), LINES, ids=[line[0] for line in LINES])
async def test_the_encoded_form(name, arguments, reply):
    """The handler's arguments, defaults included, must encode to the request that it received."""
    for placeholder, text in NESTED.items():
        arguments, reply = arguments.replace(placeholder, text), reply.replace(placeholder, text)
    operation, sent = OPERATIONS[name], []

    async def send(address, method, path, body, *, headers, seconds):
        sent.append((body.decode(), seconds))
        return 200, reply.encode()

    async def relay(**received):
        return await peers.admin("peer", operation(**received))

    peers = PeerClient(secrets=(), clock=None)
    peers.send = send
    answer = await Dispatcher([operation.handled_by(relay)]).perform(name, json.loads(arguments))
    assert json.dumps(answer, separators=(",", ":")) == reply
    assert sent == [(f'{{"operation":"{name}","arguments":{arguments}}}', operation.seconds)]


def test_replies_of_older_and_newer_nodes():
    assert calls.report(report="r").decode_reply({"full": True, "new": 1}) == calls.Reported(True, (), "", 0, {})
    assert calls.take_off(shard=2, node="n", operator=0).decode_reply({"operator": 1}) == calls.TakingOff(1, None)
    assert calls.policy_changed().decode_reply({"new": 1}) is None
    assert calls.settings().decode_reply({"settings": [], "new": 1}) == {"settings": [], "new": 1}


@pytest.mark.parametrize(
    ("call", "definite"), [(calls.keyspaces(), True), (calls.split(shard=2, key=None, version=1), False)]
)
def test_a_malformed_reply_is_like_a_lost_one(call, definite):
    with pytest.raises(Unavailable, match="malformed reply") as raised:
        call.decode_reply({})
    assert raised.value.definite == definite


async def test_wrong_arguments_are_refused_and_a_handlers_bug_is_not_mistaken_for_them():
    async def broken(*, shard, node, conf):
        raise TypeError("a bug")

    dispatcher = Dispatcher([calls.remove_replica.handled_by(broken)])
    for arguments in {"shard": 2}, {"shard": "2", "node": "n"}, {"shard": 2, "node": "n", "new": 1}:
        with pytest.raises(Invalid, match=r"^wrong arguments for remove_replica: "):
            await dispatcher.perform("remove_replica", arguments)
    with pytest.raises(Invalid, match=r"^there is no operation 'new'$"):
        await dispatcher.perform("new", {})
    with pytest.raises(TypeError, match="a bug"):
        await dispatcher.perform("remove_replica", {"shard": 2, "node": "n"})


async def test_a_node_serves_every_operation():
    async with secured() as api:
        for name in OPERATIONS.keys() - {"etcd_urls"}:  # only with an etcd listener
            with pytest.raises(Invalid, match="wrong arguments"):
                await api.cluster.nodes["n1"].admin.perform(name, {"new": 1})
