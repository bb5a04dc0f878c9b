"""docs/standby.md and its runbooks work as printed, on two sites of three machines with a real systemd and bucket.

The tests run in order, and each starts where the one before has ended.
"""

import json
import re

import pytest

from kvstore.testing.polling import eventually
from tests.deploy.bucket import start_bucket
from tests.deploy.hosts import WORKSTATION, Hosts, blocks, hosts_missing

if missing := hosts_missing():
    pytest.skip(missing, allow_module_level=True)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PAGE = "standby.md"
CLOSED, LOST = "runbooks/site-closed.md", "runbooks/lost-site.md"
URL = "s3://backups/prod"
MACHINES = {"cluster": {1: "n1", 2: "n2", 3: "n3"}, "standby": {6: "s1", 7: "s2", 8: "s3"}}
FIRST_SITE, FOLLOWER = MACHINES["cluster"], 3


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    folder = tmp_path_factory.mktemp("standby")
    with Hosts(folder, 8) as hosts:
        hosts.install_package()
        start_bucket(hosts, folder / "bucket")
        hosts.run(WORKSTATION, "mkdir .aws; cp aws-credentials .aws/credentials")
        hosts.follow(*blocks("production.md", "Create the cluster"))
        yield hosts


def kvctl(hosts, site, command, exit_code=0):
    return hosts.run(WORKSTATION, f". {site}/client.env; kvctl {command}", exit_code)


def await_status(hosts, site, **wanted):
    def has_it():
        status = json.loads(kvctl(hosts, site, "standby status -o json 2>/dev/null", None) or "{}")
        return wanted.items() <= status.items()

    eventually(has_it, seconds=180, what=f"{site} has {wanted}")


def await_standby(hosts, site):
    await_status(hosts, site, role="standby", promotable=True)


def check_refuses(hosts, site):
    assert re.search("is not active|serves no clients", kvctl(hosts, site, "put refused 1 --timeout 3", 1))


def contents(hosts, site):
    rows = map(json.loads, kvctl(hosts, site, "export - 2>/dev/null").splitlines())
    return {row["key"]: row["value"] for row in rows}


def switch(hosts, old, new):
    (block,) = blocks(PAGE, "A planned switch")
    await_standby(hosts, new)
    before = contents(hosts, old)
    kvctl(hosts, old, f"put left-{old} {len(before)}")
    hosts.follow(block.replace("cluster/", "{0}/").replace("standby/", "{1}/").format(old, new))
    assert contents(hosts, new) == before | {f"left-{old}": str(len(before))}
    check_refuses(hosts, old)


def restart_without_follower(hosts):
    """The first site, as a whole."""
    hosts.run(FOLLOWER, "systemctl stop kvstore-archive")
    for action in ("stop", "start"):
        for machine in FIRST_SITE:
            hosts.run(machine, f"systemctl {action} kvstore")
    await_closed(hosts)


def await_closed(hosts):
    await_status(hosts, "cluster", role="active", closed=True)
    check_refuses(hosts, "cluster")


def test_a_standby_is_set_up(hosts):
    kvctl(hosts, "cluster", "put fruit apple")
    second_site, first_site = blocks(PAGE, "Set up a standby")
    assert "the cluster is a standby of s3://backups/prod" in hosts.follow(second_site)[-2]
    assert "every keyspace has a cut" in hosts.follow(first_site)[-1]
    await_standby(hosts, "standby")
    await_status(hosts, "cluster", role="active", closed=False)


def test_a_host_of_the_standby_restarts_in_its_turn(hosts):
    hosts.run(WORKSTATION, """echo 'log-format = "json"' >> standby/settings.toml; kvctl bundle standby""")
    hosts.copy("standby/s1", 6)
    assert hosts.run(6, "kvstore install s1").endswith("restarted s1\ns1 is ready\n")


def test_a_rehearsal_leaves_production_alone(hosts):
    outputs = hosts.follow(*blocks(PAGE, "A rehearsal"))
    assert outputs[-2].split()[-1] == "1"
    kvctl(hosts, "cluster", "put fruit pear")
    kvctl(hosts, "cluster", f"archive cut {URL}")


def test_a_planned_switch_and_back(hosts):
    switch(hosts, "cluster", "standby")
    kvctl(hosts, "standby", "put fruit plum")
    switch(hosts, "standby", "cluster")
    await_standby(hosts, "standby")


def test_a_closed_site_is_opened_by_hand(hosts):
    restart_without_follower(hosts)
    hosts.follow(*blocks(CLOSED, "A closed site"))
    kvctl(hosts, "cluster", "put opened by-hand")


def test_a_closed_site_is_installed_and_then_opened_by_its_follower(hosts):
    restart_without_follower(hosts)
    hosts.run(WORKSTATION, """echo 'log-format = "json"' >> cluster/settings.toml; kvctl bundle cluster""")
    hosts.copy("cluster/n1", 1)
    output = hosts.run(1, "kvstore install n1")
    assert "restarted n1\nn1 is ready\nthe cluster is closed" in output
    assert "every keyspace has a cut" in hosts.run(FOLLOWER, "kvstore install n3")
    kvctl(hosts, "cluster", "put opened by-follower")


def test_a_failover(hosts):
    await_standby(hosts, "standby")
    archived = contents(hosts, "cluster")
    hosts.run(FOLLOWER, "systemctl stop kvstore-archive")  # it takes a last cut
    kvctl(hosts, "cluster", "put missing 1")
    for machine in FIRST_SITE:
        hosts.run(machine, "systemctl kill --signal=KILL kvstore; systemctl stop kvstore")
    assert "was not demoted" in kvctl(hosts, "standby", f"standby promote {URL}", 1)
    hosts.follow(*blocks(LOST, "Steps"))
    assert contents(hosts, "standby") == archived
    kvctl(hosts, "standby", "put fruit quince")
    assert "every keyspace has a cut" in hosts.run(8, "kvstore install s3")


def test_the_lost_site_returns_closed_and_is_fenced(hosts):
    for machine in FIRST_SITE:
        hosts.run(machine, "systemctl start kvstore")
    await_closed(hosts)
    hosts.run(WORKSTATION, *blocks(CLOSED, "A closed site"), 1)
    check_refuses(hosts, "cluster")
    hosts.run(FOLLOWER, "systemctl start kvstore-archive")
    await_status(hosts, "cluster", role="fenced")


def test_the_way_back(hosts):
    hosts.follow(*blocks(CLOSED, "A fenced site"))
    kvctl(hosts, "standby", "restore unarchived --only default --as rescue")
    assert kvctl(hosts, "standby", "get missing --keyspace rescue").strip() == "1"
    switch(hosts, "standby", "cluster")
    found = contents(hosts, "cluster")
    assert (found["fruit"], found.keys() & {"missing", "refused"}) == ("quince", set())
    await_standby(hosts, "standby")
    kvctl(hosts, "cluster", f"archive verify {URL}")


def test_both_sites_are_lost(hosts):
    archived = contents(hosts, "cluster")
    hosts.run(FOLLOWER, "systemctl stop kvstore-archive")
    for machine in (*FIRST_SITE, *MACHINES["standby"]):
        hosts.run(machine, "kvstore uninstall --purge --force")
    for machine, name in MACHINES["standby"].items():
        hosts.run(machine, f"kvstore install {name}")
    hosts.follow(*blocks(LOST, "Steps"))
    assert contents(hosts, "standby") == archived
