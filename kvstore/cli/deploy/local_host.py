"""Asks the nodes on this machine about themselves and their cluster.

Invariant: every connection goes to an address of this machine, on which its node listens.
Invariant: hosts that are installed at the same time stop one after another. A host asks `can_stop` only while it holds
           a key in the cluster, which outlasts its stop. From then on, `can_stop` itself refuses the others.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from kvstore.backups.cluster.archive_reports import location_of
from kvstore.base import documents
from kvstore.base.ids import LOCK_KEYSPACE
from kvstore.base.site import CLOSED, CONDITIONS
from kvstore.base.trust import Trust
from kvstore.cli.backups.write_lock import create_lock_keyspace
from kvstore.cli.deploy.description import HostRecord
from kvstore.cli.deploy.host_folder import INSTALLED, trust_in
from kvstore.client.credentials import Credentials
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import Rest, describe, read_answer
from kvstore.server.config.node import split_address

REQUEST_SECONDS = 10.0
PAUSE_SECONDS = 0.3
STOP_LOCK = f"/v1/kv/{LOCK_KEYSPACE}/stopping-host"
STOP_LOCK_SECONDS = 50  # for one request and the unit's TimeoutStopSec


class NotYet(Exception):
    """What is being waited for has not happened. The message says why."""


async def wait_for[T](check: Callable[[], Awaitable[T]], seconds: float) -> T:
    """Repeat `check` until it raises no NotYet. After `seconds`, raises the last one."""
    now = asyncio.get_running_loop().time
    deadline = now() + seconds
    while True:
        try:
            return await check()
        except NotYet:
            if now() >= deadline:
                raise
        await asyncio.sleep(PAUSE_SECONDS)


class _LocalCredentials(Credentials):
    """Accepts any server certificate from the cluster's CA: a host's own need not name a local address."""

    def ssl_context(self) -> ssl.SSLContext | None:
        if (context := super().ssl_context()) is not None:
            context.check_hostname = False
        return context


class LocalHost:
    """Uses the CA and the root token in the folder `files`. Every method raises NotYet."""

    def __init__(self, record: HostRecord, listen: str, *, files: Path = INSTALLED, tls: bool = True) -> None:
        address, port = split_address(listen)
        self._name = record.host.name
        self._address = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(address, address)
        self._nodes = record.host.nodes(record.processes)
        self._ports = list(range(port, port + record.processes))
        host = f"[{self._address}]" if ":" in self._address else self._address
        self._urls = [f"{'https' if tls else 'http'}://{host}:{port}" for port in self._ports]
        self._ca_file, self._token_file = files / "ca.crt" if tls else None, files / "root-token"

    def _credentials(self) -> Credentials:
        return _LocalCredentials(self._urls, ca_file=self._ca_file, token_file=self._token_file)

    def _rest(self) -> Rest:
        return Rest(tuple(self._urls[:1]), timeout=REQUEST_SECONDS, credentials=self._credentials())

    async def _ask[T](self, path: str, kind: type[T], *, node: int = 0, method: str = "GET", **options: Any) -> T:
        timeout = aiohttp.ClientTimeout(total=REQUEST_SECONDS)
        try:
            async with (
                self._rest().session(timeout=timeout) as session,
                session.request(method, self._urls[node] + path, **options) as response,
            ):
                return await read_answer(response, kind, reading=True)
        except CommandFailed as failed:
            raise NotYet(failed.message) from failed
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise NotYet(f"no answer on port {self._ports[node]}: {describe(error)}") from None

    async def is_member(self) -> bool:
        """False only if the host says that it has no cluster yet."""
        return (await self._ask("/healthz", dict[str, object])).get("cluster", "") is not None

    async def is_waiting(self) -> bool:
        """Whether the host has no cluster because other hosts do not answer."""
        return bool((await self._ask("/healthz", dict[str, object])).get("waiting"))

    async def check_certificate(self) -> None:
        """That every node serves the installed certificate."""
        installed = await asyncio.to_thread((INSTALLED / "node.crt").read_bytes)
        leaf = x509.load_pem_x509_certificate(installed).public_bytes(Encoding.DER)
        context = self._credentials().ssl_context()
        for port in self._ports:
            try:
                async with asyncio.timeout(REQUEST_SECONDS):
                    _, writer = await asyncio.open_connection(self._address, port, ssl=context)
            except (TimeoutError, OSError) as error:
                raise NotYet(f"no answer on port {port}: {describe(error)}") from None
            served = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            writer.transport.abort()
            if served != leaf:
                raise NotYet(f"port {port} serves another certificate than the installed one")

    async def check_serving(self) -> None:
        for node in range(len(self._urls)):
            await self._ask("/readyz", documents.Ready, node=node)

    async def check_open(self) -> None:
        """The nodes of a closed site are ready, so that its follower can reach them."""
        if (await self._ask("/v1/routes", documents.Routes)).get("closed"):
            raise NotYet(f"the cluster {CLOSED}")

    async def check_ready(self) -> None:
        """That every node serves requests, with the installed certificates and secrets."""
        await self.check_certificate()
        await self.check_serving()
        installed = await asyncio.to_thread(trust_in, INSTALLED)
        for node in range(len(self._urls)):
            trust = await self._trust("/v1/status", node=node)
            if trust != installed:
                raise NotYet("it has not loaded the installed secret or CA")

    async def check_peers(self, trust: Trust) -> None:
        """That every other host would work with this one, if it had `trust`. The node asks them."""
        for member in await self._ask("/v1/members", list[documents.Member]):
            if (name := member["name"]) in self._nodes:
                continue
            try:
                peer = await self._trust(f"/v1/status?member={name}")
            except NotYet as error:
                raise NotYet(f"{name} cannot be asked: {error}") from None
            if what := peer.refusal_of(trust):
                raise NotYet(f"{name} would refuse the new {what}")
            if what := trust.refusal_of(peer):
                raise NotYet(f"this host would refuse the {what} of {name}")

    async def _trust(self, path: str, *, node: int = 0) -> Trust:
        return msgspec.convert((await self._ask(path, documents.Status, node=node))["trust"], Trust)

    async def reserve_stop(self) -> None:
        """Return only if this host may stop now."""
        await self._check_can_stop()  # first, because nothing can be locked in a cluster that is down
        try:
            async with self._rest() as rest:
                await create_lock_keyspace(rest)
        except CommandFailed as error:
            raise NotYet(str(error)) from None
        await self.release_stop()  # of an earlier attempt
        try:
            path, headers = f"{STOP_LOCK}?ttl={STOP_LOCK_SECONDS}", {"If-None-Match": "*"}
            await self._ask(path, object, method="PUT", data=self._name, headers=headers)
        except NotYet as error:
            if isinstance(error.__cause__, CommandFailed) and error.__cause__.code == "CONFLICT":
                raise NotYet("another host is stopping") from None
            raise
        try:
            await self._check_can_stop()
        except NotYet:
            await self.release_stop()
            raise

    async def release_stop(self) -> None:
        with suppress(NotYet):  # the key expires
            await self._ask(f"{STOP_LOCK}?expect={self._name}", object, method="DELETE")

    async def _check_can_stop(self) -> None:
        progress = await self._ask(f"/v1/hosts/{self._name}/drain", documents.Drain)
        if not progress["can_stop"]:
            shards = ", ".join(map(str, progress["needed_by"]))
            raise NotYet(f"shard {shards} would have no majority" if shards else "not every node has reported")

    async def check_archive(self, url: str, *, age_max: float) -> str:
        """That every keyspace has a cut in it of at most `age_max` seconds, or that a standby reads it. Says which."""
        role = (await self._ask("/v1/routes", documents.Routes)).get("role", "active")
        if role == "standby":
            return self._check_applier(await self._ask("/v1/standby", documents.Standby), url)
        if role != "active":
            return f"the cluster {CONDITIONS.get(role, role)}, so the follower of {url} waits"
        await self.check_open()
        archives = await self._ask("/v1/archives", list[documents.Archive])
        row = next((one for one in archives if one["location"] == location_of(url)), None)
        if row is None or not row["keyspaces"]:
            raise NotYet("it has not reported to the cluster")
        for one in row["keyspaces"]:
            if not one["has_cut"] or one["age_seconds"] > min(age_max, row["age_limit_seconds"]):
                raise NotYet(f"keyspace {one['name']} has no recent cut")
        return f"every keyspace has a cut in {url}"

    def _check_applier(self, standby: documents.Standby, url: str) -> str:
        if (
            standby["problem"]
            or standby["location"] != location_of(url)
            or "archive" not in (standby["following"] or {})
        ):
            raise NotYet(standby["problem"] or "it has not read the archive")
        return f"the cluster is a standby of {url}" + ("" if standby["promotable"] else ", and is loading it")
