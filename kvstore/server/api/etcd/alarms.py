"""The Alarm RPC. A raised alarm is part of its keyspace's settings, and `service/tenants.py` enforces it.

NOSPACE is also computed on request from the quota and this node's disk. That alarm ends with its cause.
"""

from collections.abc import Callable

from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.directory import Directory
from kvstore.server.api.etcd.privileges import SERVICE, Privileges
from kvstore.server.api.etcd.rpc import Call, Message, Method, RpcError, Status
from kvstore.server.meta.policy import Alarm, AlarmKind
from kvstore.server.service.protocol import TenantActions

_KINDS: dict[int, AlarmKind] = {pb.AlarmMember.NOSPACE: "NOSPACE", pb.AlarmMember.CORRUPT: "CORRUPT"}


class Alarms:
    def __init__(
        self, directory: Directory, tenants: TenantActions, privileges: Privileges, disk_full: Callable[[], bool]
    ) -> None:
        self._directory = directory
        self._tenants = tenants
        self._privileges = privileges
        self._disk_full = disk_full

    def methods(self) -> list[Method]:
        return [Method(SERVICE + "Alarm", ("maintenance/alarm",), pb.AlarmRequest, self._alarm)]

    def active(self, name: str) -> list[Alarm]:
        keyspace = self._directory.get(name)
        alarms = list(self._tenants.alarms(keyspace.number))
        computed = Alarm(keyspace.header(0).member_id, "NOSPACE")
        if computed not in alarms and (self._at_quota(keyspace.number) or self._disk_full()):
            alarms.append(computed)
        return alarms

    def _at_quota(self, number: int) -> bool:
        return number != 0 and 0 < (usage := self._tenants.describe(number))["quota_bytes"] <= usage["used_bytes"]

    async def _alarm(self, call: Call, request: Message) -> Message:
        kind = _KINDS.get(request.alarm)
        if request.action not in pb.AlarmRequest.AlarmAction.values() or (request.alarm and kind is None):
            raise RpcError(Status.INVALID_ARGUMENT, "kvstore: unknown alarm action or type")
        alarms = []
        if request.action == pb.AlarmRequest.GET:
            alarms = [one for one in self.active(call.keyspace) if kind in (None, one.kind)]
        elif kind is not None:
            alarm = Alarm(request.memberID, kind)
            if await self._change(call, alarm, raised=request.action == pb.AlarmRequest.ACTIVATE):
                alarms = [alarm]
        listed = [{"memberID": one.member, "alarm": one.kind} for one in alarms]
        return pb.AlarmResponse(header=call.header(0), alarms=listed)

    async def _change(self, call: Call, alarm: Alarm, *, raised: bool) -> bool:
        """Whether the response lists the alarm.

        Anyone may disarm one that is not raised, to no effect, so scripts that compact and then disarm need no admin.
        """
        number = self._directory.get(call.keyspace).number
        known = alarm in self._tenants.alarms(number)
        if not (raised or known or self._privileges.covers(call, "admin")):
            return False
        with self._privileges.require(call, "Alarm", "admin") as audit:
            audit["name"] = f"{'raise' if raised else 'disarm'} {alarm.kind}"
            changed = await self._tenants.set_alarm(number, alarm, raised=raised)
        return raised or known or changed
