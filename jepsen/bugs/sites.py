"""Bugs that make a pair of sites break its promises to clients."""

from jepsen.bugs.bug import Bug, TwoSites
from jepsen.bugs.patch import Edit
from jepsen.sites.rounds import Round

_OLDEST_SERIES = "next((cut.keyspace.series for cut in self.last_cuts() if cut.keyspace.name == name), None)"

BUGS = (
    Bug(
        name="last-cut-before-the-fence",
        says="A demotion stores its last cut while clients can still write, so a switch loses their writes.",
        seen="classic (a planned switchover that does not wait for the replica)",
        patches=(
            Edit(
                "kvstore.backups.standby.demotion:demote",
                "await _fence(link)\n"
                "        heads = await guest.release(partial(_confirm_fence, ledger, ledger.epoch))",
                "heads = await guest.release(ledger.read)\n        await __import__('asyncio').sleep(1)\n"
                "        await _fence(link)",
            ),
        ),
        world=TwoSites((Round("switch", (("stop-follower", "active"),)),)),
        seeds_max=3,
    ),
    Bug(
        name="standby-loses-deletes",
        says="A standby applies an increment's writes but not its deletes, so it equals no cut.",
        seen="etcd's make-mirror (issue 16431)",
        patches=(
            Edit("kvstore.server.state.standby:_copy_keys", "(old := executor.store.get(key)) is not None", "False"),
        ),
        world=TwoSites((Round("failover", (("write", "active"), ("settle", "standby"))),)),
        seeds_max=3,
    ),
    Bug(
        name="promotion-keeps-revisions",
        says="A promoted standby continues from its last cut's revision, and issues the lost site's tokens again.",
        seen="classic (a fencing token from an asynchronous replica)",
        patches=(
            Edit("kvstore.backups.standby.promotion:Promotion._seal", "(floor, self._timers", "(0, self._timers"),
        ),
        world=TwoSites((Round("failover", (("stop-follower", "active"), ("write", "active"))),)),
        seeds_max=3,
    ),
    Bug(
        name="standby-takes-old-period",
        says="Until a new period has a base, a standby loads the oldest period's last cut over its later data.",
        seen="kvstore 0.6.0, after a switch and back",
        patches=(
            Edit("kvstore.backups.standby.source:Source.series_for", "self._former_series.get(name)", _OLDEST_SERIES),
            Edit(
                "kvstore.backups.standby.source:Source.step", "head.order < (applied.period, applied.time_ms)", "False"
            ),
        ),
        world=TwoSites(
            (
                Round("switch"),
                Round("switch", (("slow-follower", "standby"),)),
                Round("switch", (("settle", "standby"),)),
            )
        ),
        seeds_max=3,
    ),
    Bug(
        name="failover-skips-later-cuts",
        says="A failover promotes a demoted site with its own data, although its successor has stored cuts.",
        seen="classic (a failback to a former primary that has not caught up)",
        patches=(
            Edit(
                "kvstore.backups.standby.promotion_checks:PromotionChecks._lacking",
                "if cut.order > reached and",
                "if False and",
            ),
        ),
        world=TwoSites(
            (Round("switch", (("stop-follower", "active"),)), Round("failover", (("await-archive", "active"),)))
        ),
        seeds_max=3,
    ),
    Bug(
        name="paired-site-starts-open",
        says="A lost site that returns serves clients until its follower has read the archive.",
        seen="kvstore 0.6.0, after a power cut",
        patches=(Edit("kvstore.server.meta.site_door:Door.__init__", "-math.inf", "boot_ms() + OPEN_MS"),),
        world=TwoSites((Round("failover", (("stop-follower", "active"),)),)),
        seeds_max=3,
    ),
)
