"""The checks of `kvctl doctor` for archives, standbys and restores."""

import shlex
from collections.abc import Iterator

from kvstore.base.site import CLOSED, CONDITIONS
from kvstore.base.text import counted, duration_text
from kvstore.cli.diagnosis.evidence import BAD, REMARK, WARNING, Evidence, Finding

_NEXT_FOR_ROLE = {
    "fenced": [
        "journalctl -u kvstore-archive -n 50  # on the follower's machine: says why, unless it is being demoted",
        "kvctl backup DIR  # if another cluster was promoted, this keeps the writes that it lacks",
        "kvctl standby demote URL  # finishes a demotion, and lets the cluster become the standby",
        "kvctl standby promote URL  # only if no other site is active: serve clients again",
    ],
    "demoted": ["kvctl standby promote URL  # on the standby, or here to undo the demotion"],
    "promoting": ["unless it is still running, repeat kvctl standby promote URL"],
}


def archives(evidence: Evidence) -> Iterator[Finding]:
    for archive in evidence.archives:
        url = shlex.quote(archive["location"])
        if (seconds := archive["replaced_seconds"]) is not None:
            yield Finding(
                check="archive_replaced",
                level=WARNING,
                what=f"the follower of {archive['location']} began another archive there {duration_text(seconds)} ago",
                why="the earlier cuts are not in it: the location was empty, a restored copy had taken it over, or the "
                "cluster's clock was set back",
                next=[
                    "if the archive's volume is not mounted, stop the follower, mount it, and start the follower",
                    f"kvctl archive list {url}",
                    f"if the new archive is intended: kvctl archive forget {url}",
                ],
            )
        if history := archive["shared_with"]:
            yield Finding(
                check="archive_shared",
                level=WARNING,
                what=f"another cluster is writing to the archive at {archive['location']}, in history {history}",
                why="if it is an old site that has returned, both clusters take writes; restores now need --history",
                next=[f"kvctl archive list {url}", "stop the cluster that is not in use, or give it another location"],
            )
        if error := archive["prune_error"]:
            yield Finding(
                check="archive_not_pruned",
                level=WARNING,
                what=f"the archive at {archive['location']} is not being pruned: {error}",
                why="it grows until its storage is full, and then stores no more cuts",
                next=[
                    f"kvctl archive prune {url} --dry-run",
                    "check that the follower may write and delete there",
                ],
            )
        behind = [one for one in archive["keyspaces"] if one["age_seconds"] > archive["age_limit_seconds"]]
        if not behind:
            continue
        name, age = behind[0]["name"], duration_text(behind[0]["age_seconds"])
        what = f"the newest cut of {name} is {age} old" if behind[0]["has_cut"] else f"{name} has had no cut for {age}"
        others = f", and for {counted(len(behind) - 1, 'other keyspace')}" if len(behind) > 1 else ""
        yield Finding(
            check="archive_behind",
            level=WARNING,
            what=f"the archive at {archive['location']} is behind: {what}",
            why=f"newer writes cannot be restored from it, for this keyspace{others}",
            next=[
                f"the cluster was restored from it, and has no follower yet: kvctl standby promote {url} --failover "
                f"if it replaces the original, and then kvctl archive follow {url}"
                if archive["restored"]
                else "on the follower's machine: systemctl status kvstore-archive; journalctl -u kvstore-archive -n 50",
                f"if it was stopped on purpose: kvctl archive forget {url}",
            ],
        )


def sites(evidence: Evidence) -> Iterator[Finding]:
    role, standby = evidence.role, evidence.standby
    if role != "active":
        yield Finding(
            check="site_closed",
            level=BAD if role in ("fenced", "promoting") else REMARK,
            what=f"the cluster {CONDITIONS.get(role, role)}",
            why="it refuses clients",
            next=_NEXT_FOR_ROLE.get(role, ["kvctl standby status"]),
        )
    if evidence.is_closed:
        yield Finding(
            check="site_closed",
            level=BAD,
            what=f"the cluster {CLOSED}",
            why="it refuses clients until its follower has read the archive, since its standby may have been promoted",
            next=[
                "on the follower's machine: systemctl status kvstore-archive; journalctl -u kvstore-archive -n 50",
                "kvctl standby promote URL  # reads the archive in the follower's place",
            ],
        )
    if standby is None:
        return
    logs = "on the applier's machine: systemctl status kvstore-archive; journalctl -u kvstore-archive -n 50"
    if standby["problem"]:
        yield Finding(
            check="standby_failing",
            level=WARNING,
            what=f"the applier's last round failed: {standby['problem']}",
            why="the standby falls behind, and a promotion needs --force",
            next=[logs],
        )
    if behind := [one for one in standby["keyspaces"] if one["lag_seconds"] > standby["lag_limit_seconds"]]:
        others = f", and {counted(len(behind) - 1, 'other keyspace')} too" if len(behind) > 1 else ""
        yield Finding(
            check="standby_behind",
            level=WARNING,
            what=f"the standby is {duration_text(behind[0]['lag_seconds'])} behind in {behind[0]['name']}{others}",
            why="a failover would lose the writes of that time, unless the archive has them",
            next=[logs, "on the active site, whose follower may have stopped: kvctl doctor"],
        )


def unfinished_restores(evidence: Evidence) -> Iterator[Finding]:
    for row in evidence.keyspaces:
        name = row["name"]
        if row.get("restoring"):
            yield Finding(
                check="restore_unfinished",
                level=WARNING,
                what=f"a restore or etcd import into keyspace {name} has not finished",
                why="the keyspace may hold only part of its keys, so the restore keeps it closed to clients",
                next=[
                    "unless it is still running, repeat the kvctl restore or import command",
                    f"to open the keyspace as it is: kvctl keyspaces end-restore {name}",
                ],
                keyspace=name,
            )
