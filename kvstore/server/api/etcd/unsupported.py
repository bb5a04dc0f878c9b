"""The RPCs of etcd that answer UNIMPLEMENTED, and the commands that replace them."""

from functools import partial

from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.rpc import Call, Message, Method, RpcError, Status

# RPC -> (gateway route, command)
REPLACEMENTS = {
    "Cluster/MemberAdd": ("cluster/member/add", "kvctl replicas add"),
    "Cluster/MemberPromote": ("cluster/member/promote", "kvctl replicas add"),
    "Cluster/MemberRemove": ("cluster/member/remove", "kvctl node remove"),
    "Cluster/MemberUpdate": ("cluster/member/update", "kvstore serve --advertise"),
    "Maintenance/Downgrade": ("maintenance/downgrade", "kvctl export"),
    "Auth/AuthEnable": ("auth/enable", "kvstore serve --root-token-file"),
    "Auth/AuthDisable": ("auth/disable", "kvstore serve --auth-mode"),
    "Auth/UserAdd": ("auth/user/add", "kvctl tokens create"),
    "Auth/UserGet": ("auth/user/get", "kvctl tokens list"),
    "Auth/UserList": ("auth/user/list", "kvctl tokens list"),
    "Auth/UserDelete": ("auth/user/delete", "kvctl tokens revoke"),
    "Auth/UserChangePassword": ("auth/user/changepw", "kvctl tokens rotate"),
    "Auth/UserGrantRole": ("auth/user/grant", "kvctl tokens create"),
    "Auth/UserRevokeRole": ("auth/user/revoke", "kvctl tokens revoke"),
    "Auth/RoleAdd": ("auth/role/add", "kvctl tokens create"),
    "Auth/RoleGet": ("auth/role/get", "kvctl tokens list"),
    "Auth/RoleList": ("auth/role/list", "kvctl tokens list"),
    "Auth/RoleDelete": ("auth/role/delete", "kvctl tokens revoke"),
    "Auth/RoleGrantPermission": ("auth/role/grant", "kvctl tokens create"),
    "Auth/RoleRevokePermission": ("auth/role/revoke", "kvctl tokens revoke"),
}


async def _refuse(name: str, command: str, _call: Call, _request: Message) -> Message:
    raise RpcError(Status.UNIMPLEMENTED, f"kvstore: {name} is not supported; use `{command}`")


def methods() -> list[Method]:
    return [
        Method(f"/etcdserverpb.{rpc}", (route,) if route else (), pb.Empty, partial(_refuse, rpc, command), public=True)
        for rpc, (route, command) in REPLACEMENTS.items()
    ]
