"""Bugs that make a promoted standby differ from what its clients were promised."""

from jepsen.bugs.bug import Bug, TwoSites
from jepsen.bugs.patch import Edit

BUGS = (
    Bug(
        name="last-cut-before-the-fence",
        says="A demotion stores its last cut while clients can still write, so a switch loses their writes.",
        seen="classic (a planned switchover that does not wait for the replica)",
        patches=(
            Edit(
                "kvstore.standby.demotion:demote",
                "await _fence(ledger, link.session)\n        heads = await follower.release()",
                "heads = await follower.release()\n        await __import__('asyncio').sleep(1)\n"
                "        await _fence(ledger, link.session)",
            ),
        ),
        world=TwoSites("switch"),
        seeds_max=3,
    ),
    Bug(
        name="standby-loses-deletes",
        says="A standby applies an increment's writes but not its deletes, so it equals no cut.",
        seen="etcd's make-mirror (issue 16431)",
        patches=(Edit("kvstore.state.mirror:_mirror_keys", "(old := executor.store.get(key)) is not None", "False"),),
        world=TwoSites("failover"),
        seeds_max=3,
    ),
    Bug(
        name="promotion-keeps-revisions",
        says="A promoted standby continues from its last cut's revision, and issues the lost site's tokens again.",
        seen="classic (a fencing token from an asynchronous replica)",
        patches=(Edit("kvstore.standby.promotion:Promotion._seal", "floor_above(*one[name], now_ms)", "0"),),
        world=TwoSites("failover"),
        seeds_max=3,
    ),
)
