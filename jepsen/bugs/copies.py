"""Bugs that take a copied, rolled-back or emptied directory for a good one, or a good one for lost."""

from jepsen.bugs.bug import Bug, Rounds, Store
from jepsen.bugs.patch import Constant, Edit
from jepsen.damage.copy_plans import Fault, Occasion
from jepsen.sim.faults.administration import Transfer

_SMALL = {"nodes": 3, "shards": 1, "loss": 0.0, "clients": 3, "rate": 15.0, "fault_seconds": 6.0, "skew_ms": 0}
_DISTANT = {**_SMALL, "latency_seconds": (0.01, 0.03)}
"""Replicas that cannot agree exchange messages as fast as the network allows, which makes a run slow."""
_ONLY_ELECTIONS = Constant("jepsen.sim.faults.rollbacks:CHANGES", (Transfer,))
_REPORT = "kvstore.server.multiraft.core:MultiRaftCore.on_contradicted"
_CONTRADICTED = "replica.report_divergence(evidence)\n    self._contradicted.add(replica.group)"
_ROLLBACK = Store("register", ("rollback-all",), _DISTANT, (_ONLY_ELECTIONS,))

BUGS = (
    Bug(
        name="copy-runs-beside-original",
        says="A node starts without looking for another process with its identity.",
        seen="kvstore 0.5.0",
        patches=(Edit("kvstore.node.duplicates:DuplicateGuard.check", "await self._look(boots)", "None"),),
        world=Store("register", ("clone",), _DISTANT),
    ),
    Bug(
        name="copy-replaces-original",
        says="A torn copy replaces its member from any address, as soon as the original restarts.",
        seen="kvstore 0.5.0",
        patches=(
            Edit(
                "kvstore.node.duplicates:DuplicateGuard.check",
                "await self._look(boots)",
                "boots and await self._look(boots)",
            ),
            Edit(
                "kvstore.server.admin.members.replacement:ReplacementAdmin._judge", "driver.view.is_lost(node)", "True"
            ),
        ),
        world=Store("register", ("clone",), _DISTANT),
    ),
    Bug(
        name="divergence-ignored",
        says="A replica whose committed log contradicts its leader's stops following, and is never rebuilt.",
        seen="kvstore 0.5.0",
        patches=(Edit(_REPORT, _CONTRADICTED, "pass"),),
        world=_ROLLBACK,
    ),
    Bug(
        name="diverged-replica-dropped",
        says="A diverged replica is rebuilt like a corrupt one, although it has the only copy of some writes.",
        seen="classic (a repair that destroys the evidence)",
        patches=(Edit(_REPORT, _CONTRADICTED, 'replica.stop_for_rebuild("diverged", witness=False)'),),
        world=_ROLLBACK,
    ),
    Bug(
        name="forgotten-term-reused",
        says="A restored majority uses its forgotten terms again, so different logs seem to match.",
        seen="kvstore 0.5.0",
        patches=(Constant("kvstore.server.multiraft.replica_factory:TERM_SKIP_MAX", 1),),
        world=_ROLLBACK,
    ),
    Bug(
        name="blank-side-file-is-damage",
        says="A side file that a power cut has left empty counts as evidence of a damaged disk.",
        seen="kvstore 0.5.0",
        patches=(
            Edit(
                "kvstore.node.health_file:load_health",
                "(data := read_file(path)) and any(data)",
                "(data := read_file(path)) is not None",
            ),
        ),
        world=Rounds(
            Fault.POWER_CUT,
            (
                Constant("jepsen.damage.copy_plans:WRITTEN_AT", {"HEALTH": (Occasion.SCRUB,)}),
                Constant("jepsen.damage.copy_rounds:CUT_DELAYS_SECONDS", (0.1,)),
            ),
        ),
        seeds_max=10,
    ),
    Bug(
        name="lost-volumes-start-anew",
        says="Nodes that had data form a new, empty cluster when their volumes are gone.",
        seen="kvstore 0.5.0",
        patches=(
            Edit("kvstore.server.meta.first_start:founding_obstacle", "file is None or config.new_cluster", "True"),
        ),
        world=Rounds(Fault.EMPTY_ALL),
        seeds_max=3,
    ),
    Bug(
        name="verdict-counts-only-nodes",
        says="The cluster is called healthy whenever all its nodes answer.",
        seen="kvstore 0.5.0",
        patches=(Edit("kvstore.base.verdict:judge", ", *_of_nodes(statuses), *shards.reasons()]", "]"),),
        world=Store("register", (), {**_SMALL, "fault_seconds": 1.0, "permanent": ("stall-log",)}),
    ),
)
