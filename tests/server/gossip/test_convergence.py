"""Membership changes reach every member in bounded virtual time, and slow members accuse no healthy ones."""

from kvstore.server.gossip.events import MemberChanged
from kvstore.server.gossip.member import MemberState
from kvstore.server.gossip.settings import GossipSettings
from tests.server.gossip.world import Network, World

WARM_SECONDS = 30.0
WITHOUT_LIFEGUARD = GossipSettings(
    health_max=1, suspicion_stretch=1.0, confirmations=0, late_seconds=float("inf"), ping_again_seconds=60.0
)


def seconds_until(world, subject, state, quantifier=all):
    def known():
        views = [one.swim.member(subject.node) for one in world.nodes if one.up and one is not subject]
        return quantifier(view is not None and view.state == state for view in views)

    began = world.now
    assert world.run_until(known, seconds_max=240.0, step=0.05)
    return world.now - began


def convergence_times(seed):
    world = World(seed=seed, network=Network(loss=0.2))
    world.found(5)
    world.run(WARM_SECONDS)
    contact, leaver, victim = world.nodes[:3]
    new = world.add("new")
    world.join(new, contact)
    joined = seconds_until(world, new, MemberState.ALIVE)
    world.leave(leaver)
    left = seconds_until(world, leaver, MemberState.LEFT)
    world.crash(leaver)
    world.run(5.0)
    world.crash(victim)
    suspected = seconds_until(world, victim, MemberState.SUSPECT, any)
    return joined, left, suspected, suspected + seconds_until(world, victim, MemberState.DEAD)


def test_changes_spread_despite_packet_loss():
    for seed in 1, 2:
        joined, left, suspected, dead = times = convergence_times(seed)
        assert max(joined, left) < 10
        assert max(3.9, suspected) < dead < 60
        assert convergence_times(seed) == times


def false_deaths(settings):
    """Count false deaths, of healthy members and of all members, while 8 of 50 are paused repeatedly."""
    world = World(seed=1, settings=settings)
    world.found(50)
    world.run(WARM_SECONDS)
    deaths = set()

    def record(now, node, event):
        if isinstance(event, MemberChanged) and event.new.state == MemberState.DEAD:
            deaths.add((event.new.node, event.new.incarnation))

    world.listeners.append(record)
    for slow in world.nodes[:8]:
        world.stutter(slow, pause_seconds=8.0, run_seconds=0.001)
    world.run(30.0)
    healthy = {one.node for one in world.nodes[8:]}
    return sum(node in healthy for node, _ in deaths), len(deaths)


def test_local_health_spares_the_healthy():
    healthy_without, all_without = false_deaths(WITHOUT_LIFEGUARD)
    healthy_with, all_with = false_deaths(GossipSettings())
    assert healthy_without > 0
    assert healthy_with == 0
    assert all_with <= all_without
