"""`kvstore install` and `kvstore uninstall`: bring this machine's services in line with a host's folder.

Invariant: a member of a cluster is stopped only after the cluster has said that it can stop, or with --force.
Invariant: if a running node or follower refuses its new settings, it gets the previous ones back.
Invariant: the commands report only what they have seen, and can be repeated after an interruption at any point.
"""

import asyncio
import fcntl
import json
import math
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

import kvstore
from kvstore.base.text import visible
from kvstore.cli.deploy import takeover
from kvstore.cli.deploy.description import (
    ARCHIVE,
    DATA,
    FIRST_START,
    FOLLOWER_UNIT,
    HIDDEN,
    HOST_FILE,
    LOGS,
    NODE_UNIT,
    Archive,
    Host,
    HostRecord,
    ip_of,
)
from kvstore.cli.deploy.host_folder import (
    INSTALLED,
    SCRIPTS,
    Files,
    HostFolder,
    installed_listen,
    installed_record,
    is_set_up_by_hand,
    trust_in,
    write_files,
)
from kvstore.cli.deploy.local_host import LocalHost, NotYet, wait_for
from kvstore.cli.deploy.systemd import Exited, InstallFailed, Service, State, mount_points, require_systemd_and_root
from kvstore.cli.target import NumberRange

FORMING_SECONDS = 3.0  # for a few attempts to reach the other hosts
ROTATION_SECONDS = 10.0  # for a peer that is restarting
LOCK_FILE = "/run/kvstore-install.lock"
PURGED = (Path(DATA), Path(FIRST_START), Path(LOGS), INSTALLED)
NODE, FOLLOWER = Service(NODE_UNIT), Service(FOLLOWER_UNIT)
_FORCE_HINT = "--force goes on regardless"

_wait_max = click.option(
    "--wait-max",
    type=NumberRange(min=1),
    default=60,
    metavar="SECONDS",
    help="Time limit for each step that waits. [60]",
)


@click.command(epilog="\b\nExample:\n  kvstore install cluster/n1")
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--wait", is_flag=True, help="Wait for the other hosts, and fail if no cluster forms.")
@_wait_max
@click.option("--force", is_flag=True, help="Go on even if shards lose their majority, or a rotation skips a step.")
@click.option("--nat", is_flag=True, help="Accept a host's IP address that is not assigned to this machine.")
@click.option("--no-follower", is_flag=True, help="Leave out the archive's follower, as before a restore.")
def install(folder: Path, wait: bool, wait_max: float, force: bool, nat: bool, no_follower: bool) -> None:
    """Install and start a host from `kvctl bundle`.

    Run it as root on that host, and again whenever its folder or the package has changed. Certificates and secrets are
    reloaded. Other changes need a restart, which waits until every shard keeps a majority without this host.
    A folder from `kvctl bundle --adopt` also takes over a node that was set up by hand.
    """

    async def steps() -> None:
        source, installed = HostFolder.read(folder), installed_record()
        is_first = _check_identity(source, installed)
        if is_first and not nat:
            _check_address(source.record.host)
        installation = Installation(source, installed, seconds=wait_max, force=force)
        install_node = installation.take_over_node if is_set_up_by_hand() else installation.install_node
        is_ready = await install_node(wait=wait)
        if source.follower and not no_follower:
            await installation.install_follower(verify=is_ready)
        else:
            _remove_follower()
            if is_ready:
                await installation.report_if_closed()

    _run(steps)


@click.command(epilog="\b\nExample:\n  kvstore uninstall --purge")
@click.option("--purge", is_flag=True, help="Also delete the node's data, logs, settings and secrets.")
@_wait_max
@click.option("--force", is_flag=True, help="Stop even if shards lose their majority.")
def uninstall(purge: bool, wait_max: float, force: bool) -> None:
    """Stop and remove the services of `kvstore install`.

    The host stays a member of its cluster until `kvctl node remove --host`.
    """

    async def steps() -> None:
        if (record := installed_record()) is None:
            if is_set_up_by_hand():
                raise InstallFailed(f"this machine has a node that was set up by hand: see {INSTALLED} and {NODE_UNIT}")
            if purge and _has_files(Path(DATA)):
                raise InstallFailed(f"kvstore install has not installed this machine, so {DATA} is left alone")
            _say("nothing is installed")
            return
        if purge:
            _refuse_inner_mounts()
        if not force:
            await _reserve_stop(_installed_host(record), f"{record.host.name} was not stopped", wait_max)
        _remove_follower()
        NODE.remove()
        if not purge:
            _say(f"removed {record.host.name}; {DATA} and {INSTALLED} stay until --purge")
            return
        for folder in PURGED:
            _delete(folder)
        _say(f"removed {record.host.name} and its data")

    _run(steps)


def _run(steps: Callable[[], Coroutine[Any, Any, None]]) -> None:
    require_systemd_and_root()
    with open(LOCK_FILE, "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise InstallFailed("another kvstore install or uninstall is running on this machine") from None
        asyncio.run(steps())


def _installed_host(record: HostRecord) -> LocalHost:
    return LocalHost(record, installed_listen(record))


def _say(text: str) -> None:
    with suppress(OSError):  # a lost terminal must not leave a host half restarted
        click.echo(visible(text))


def waiting_reason(log: list[str]) -> str:
    """The latest that a node without a cluster has logged, as text or as JSON."""
    for line in reversed(log):
        with suppress(ValueError, KeyError, TypeError):
            line = json.loads(line)["message"]
        if reason := line.partition("for the cluster: ")[2]:
            return reason
    return "other hosts do not answer"


class Installation:
    def __init__(self, source: HostFolder, installed: HostRecord | None, *, seconds: float, force: bool) -> None:
        self._source = source
        self._installed = installed  # before this run
        self._name = source.record.host.name
        self._local = LocalHost(source.record, source.settings.config.listen)
        self._seconds = seconds
        self._force = force
        self._began = time.time()

    async def install_node(self, *, wait: bool) -> bool:
        """Whether the host is ready. Otherwise it runs, and waits for a cluster."""
        source, state, record = self._source, NODE.state(), self._installed
        NODE.create_user()
        _check_program(NODE.user)
        if record is None:  # first, because it marks the other files as this command's
            write_files({INSTALLED / HOST_FILE: source.fixed[INSTALLED / HOST_FILE]}, NODE.user)
        if record is None or not state.pid:
            write_files(source.live | source.fixed, NODE.user)
            NODE.restart()
            _say(f"started {self._name}")
            return await self._await_cluster(wait=wait)
        if record.host.address != source.record.host.address:
            source = self._source = source.for_moved_host()
        running = _installed_host(record)
        if not self._force:
            await self._check_rotation(running)
        is_reloaded = await self._reload(running)
        if is_reloaded and not source.needs_restart(state.started) and not _is_package_newer(state.started):
            write_files(source.fixed, NODE.user, keep_times=True)
            NODE.enable()
            return await self._await_cluster(wait=wait)
        return await self._restart(running, source.fixed, wait=wait)

    async def take_over_node(self, *, wait: bool) -> bool:
        """Like `install_node`, for a node that was set up by hand."""
        source = self._source
        running = takeover.check_same_node(source, NODE.state().pid)
        NODE.create_user()
        _check_program(NODE.user)
        takeover.keep_files(source)
        takeover.protect_files(NODE.user)
        _say(f"taking over {self._name}; its files and units are kept in {takeover.KEPT}")
        self._installed = source.record  # its follower, if it runs one, has the same archive
        return await self._restart(running, source.live | source.fixed, wait=wait)

    async def _check_rotation(self, running: LocalHost) -> None:
        """Open connections outlive a new secret or certificate, so a peer would refuse it only much later."""
        trust = trust_in(self._source.path)
        try:
            if trust.extends(trust_in(INSTALLED)):
                return
        except OSError, ValueError:  # damaged files must be replaceable
            return

        async def check() -> None:
            if await running.is_member():
                await running.check_peers(trust)

        try:
            await wait_for(check, min(self._seconds, ROTATION_SECONDS))
        except NotYet as error:
            raise InstallFailed(
                f"nothing was changed, because {error}",
                "take the bundle back to the previous step of the rotation, and install that on every host first",
                f"if this host has missed the rotation, {_FORCE_HINT}",
            ) from None

    async def _reload(self, running: LocalHost) -> bool:
        """False if the node does not answer, and --force is given."""
        replaced = write_files(self._source.live, NODE.user)
        try:
            await self._while_running(running.check_certificate)  # it now handles SIGHUP
        except NotYet as error:
            if not self._force:
                raise self._failure(f"{self._name} has not loaded its files: {error}") from None
            return False
        NODE.reload()  # even without a change, which an interrupted run may have made
        if replaced:
            _say(f"replaced {', '.join(sorted(path.name for path in replaced))}")
        return True

    async def _restart(self, running: LocalHost, files: Files, *, wait: bool) -> bool:
        if not self._force:
            await _reserve_stop(running, f"{self._name} needs a restart, and was left running", self._seconds)
        previous = write_files(files, NODE.user)
        try:
            NODE.restart()
            _say(f"restarted {self._name}")
            return await self._await_cluster(wait=wait)
        except Exited as exited:
            if not previous:
                raise
            exited.show()
        write_files(previous, NODE.user)
        NODE.restart()
        try:
            await self._while_running(running.check_serving)
        except NotYet as error:
            raise self._failure(f"{self._name} has its previous settings again, but is not ready: {error}") from None
        await running.release_stop()
        raise InstallFailed(f"{self._name} refused its new settings, and runs with the previous ones again")

    async def _await_cluster(self, *, wait: bool) -> bool:
        try:
            await self._while_running(self._local.check_certificate)
            if not wait and await self._stays_alone():
                reason = waiting_reason(NODE.log(max(self._began - 60, NODE.state().started)))
                _say(f"{self._name} is not ready: it has found no cluster ({reason})")
                _say("it keeps trying; install the other hosts, and let them reach each other's ports")
                return False
            await self._while_running(self._local.check_ready)
        except NotYet as error:
            raise self._failure(f"{self._name} runs, but is not ready after {self._seconds:g} s: {error}") from None
        await self._local.release_stop()
        _say(f"{self._name} is ready")
        return True

    async def _stays_alone(self) -> bool:
        async def check_member() -> None:
            if not await self._local.is_member():
                raise NotYet("it has found no cluster")

        try:
            await self._while_running(check_member, FORMING_SECONDS)
        except NotYet:
            with suppress(NotYet):
                return await self._local.is_waiting()
        return False

    async def _while_running(self, check: Callable[[], Awaitable[None]], seconds: float | None = None) -> None:
        async def checked() -> None:
            state = NODE.state()
            if not state.pid and not (state.will_restart and state.exit_status in (0, os.EX_TEMPFAIL)):
                raise Exited(f"{self._name} exited with code {state.exit_status}:", *NODE.log(self._began))
            await check()

        await wait_for(checked, seconds or self._seconds)

    def _failure(self, message: str) -> InstallFailed:
        return InstallFailed(message, *NODE.log(self._began))

    async def report_if_closed(self) -> None:
        """That is no failure: the follower's host may be the next to be installed."""
        try:
            await self._local.check_open()
        except NotYet as error:
            _say(f"{error}; see kvctl standby status")

    async def install_follower(self, *, verify: bool) -> None:
        archive, files = self._source.record.archive, self._source.follower
        assert archive is not None
        FOLLOWER.create_user()
        _check_program(FOLLOWER.user)
        if archive.is_directory:
            _prepare_directory(Path(archive.url), FOLLOWER.user)
        unwanted = dict.fromkeys(path for path in (INSTALLED / ARCHIVE).glob("*") if path.is_file())
        previous = write_files(unwanted | files, FOLLOWER.user)
        state = FOLLOWER.state()
        try:
            return await self._start_follower(archive, state, verify=verify)
        except Exited as exited:
            if not (state.pid and previous and self._installed and (earlier := self._installed.archive)):
                raise
            exited.show()
        write_files(previous, FOLLOWER.user)
        _say("starting the follower with its previous settings")
        FOLLOWER.restart()
        await self._await_cuts(earlier, is_restarted=True)
        raise InstallFailed("the follower refused its new settings, and runs with the previous ones again")

    async def _start_follower(self, archive: Archive, before: State, *, verify: bool) -> None:
        changes = (path.stat().st_mtime for path in self._source.follower)
        if is_restarted := not before.pid or _is_package_newer(before.started) or max(changes) > before.started:
            FOLLOWER.restart()
        FOLLOWER.enable()
        if verify:
            await self._await_cuts(archive, is_restarted=is_restarted)
        else:
            _say(f"the archive at {archive.url} is not checked: its follower waits for the cluster")

    async def _await_cuts(self, archive: Archive, *, is_restarted: bool) -> None:
        state = FOLLOWER.state()
        began = state.started if is_restarted else time.time()

        async def check() -> str:
            if FOLLOWER.state().pid != state.pid or not state.pid:
                raise Exited("the archive's follower exited, so nothing is backed up:", *FOLLOWER.log(began))
            # A younger cut can only be this follower's.
            age_max = time.time() - state.started if is_restarted else math.inf
            return await self._local.check_archive(archive.url, age_max=age_max)

        try:
            _say(await wait_for(check, self._seconds))
        except NotYet as error:
            message = f"the archive's follower runs, but after {self._seconds:g} s {error}; kvctl doctor follows it"
            raise InstallFailed(message, *FOLLOWER.log(began)) from None


async def _reserve_stop(running: LocalHost, refusal: str, seconds: float) -> None:
    has_reported = False

    async def reserve() -> None:
        nonlocal has_reported
        try:
            if NODE.state().pid and await running.is_member():  # each time, in case it keeps crashing
                await running.reserve_stop()
        except NotYet as error:
            if not has_reported:
                _say(f"waiting until this host can stop: {error}")
            has_reported = True
            raise

    try:
        await wait_for(reserve, seconds)
    except NotYet as error:
        raise InstallFailed(f"{refusal}: {error}", f"kvctl doctor shows what is down; {_FORCE_HINT}") from None


def _check_identity(source: HostFolder, installed: HostRecord | None) -> bool:
    """Whether this is the first installation at the host's address."""
    if installed is None:
        return True
    if (installed.bundle, installed.host.name) != (source.record.bundle, source.record.host.name):
        which = "" if installed.bundle == source.record.bundle else " of another bundle"
        raise InstallFailed(
            f"this machine is the host {installed.host.name}{which}",
            *(["if that bundle is lost, kvctl bundle --adopt rebuilds it and keeps the data"] if which else []),
            "to reuse the machine, remove that host from its cluster and run kvstore uninstall --purge, which deletes "
            "its data",
        )
    return installed.host.address != source.record.host.address


def _check_address(host: Host) -> None:
    """Notices another host's folder. A DNS name is not looked up, because that would ask another machine."""
    if ip_of(host.address) is None:
        return
    try:
        with socket.socket(socket.AF_INET6 if host.is_ipv6 else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((host.address, 0))
    except OSError:
        raise InstallFailed(
            f"{host.name} has the address {host.address}, which is not assigned to this machine",
            "check that this is the right folder; if the address is translated to this machine, pass --nat",
        ) from None


def _check_program(user: str) -> None:
    for path in (SCRIPTS, Path(sys.executable).resolve(), Path(kvstore.__file__)):
        if any(path.is_relative_to(one) for one in HIDDEN) or not set(str(SCRIPTS)).isdisjoint(" %$\"'\\"):
            raise InstallFailed(
                f"a service cannot use {path}: install the package in /opt/kvstore, with a Python under /usr or /opt"
            )
    try:
        command = [str(SCRIPTS / "kvstore"), "--version"]
        subprocess.run(
            command, user=user, group=user, extra_groups=[], cwd="/", env={}, capture_output=True, check=True
        )
    except OSError, subprocess.CalledProcessError:
        raise InstallFailed(f"the user {user} cannot run {command[0]}: try chmod -R go+rX {sys.prefix}") from None


def _is_package_newer(started: float) -> bool:
    return Path(kvstore.__file__).stat().st_ctime > started  # installers may keep a file's mtime


def _prepare_directory(path: Path, user: str) -> None:
    """A directory that holds anything keeps its owner."""
    for parent in reversed(path.parents):
        if not parent.exists():
            parent.mkdir()
            parent.chmod(0o755)
    path.mkdir(0o700, exist_ok=True)
    if not _has_files(path):
        with suppress(PermissionError):  # a network file system may decide that itself
            shutil.chown(path, user, user)


def _remove_follower() -> None:
    if FOLLOWER.remove():
        _say("removed the archive's follower")
    _delete(INSTALLED / ARCHIVE)
    with suppress(OSError):  # unless it holds an archive
        os.rmdir(DATA.with_name(FOLLOWER.user))


def _refuse_inner_mounts() -> None:
    """A volume inside one of the folders is not this command's to erase."""
    for mount in mount_points():
        if any(folder.resolve() in mount.parents for folder in PURGED):
            raise InstallFailed(f"nothing was changed, because --purge would erase the volume on {mount}: unmount it")


def _has_files(folder: Path) -> bool:
    return any(path.name != "lost+found" for path in folder.glob("*"))


def _delete(folder: Path) -> None:
    """A mount point or a link stays, and is emptied. The mark of an installation goes last."""
    if not folder.exists():
        return
    for path in sorted(folder.iterdir(), key=lambda path: path.name == HOST_FILE):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
    with suppress(OSError):
        folder.rmdir()
