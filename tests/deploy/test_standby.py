"""docs/standby.md and its runbooks work as printed, on two sites of three machines with a real systemd and bucket.

The tests run in order, and each starts where the one before has ended.
"""

import json

import pytest

from kvstore.testing.polling import eventually
from tests.deploy.bucket import start_bucket
from tests.deploy.hosts import WORKSTATION, Hosts, blocks, hosts_missing

if missing := hosts_missing():
    pytest.skip(missing, allow_module_level=True)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PAGE = "standby.md"
FIRST_SITE = (1, 2, 3)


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


def await_role(hosts, site, role):
    """A standby must also be promotable."""

    def has_it():
        status = json.loads(kvctl(hosts, site, "standby status -o json 2>/dev/null", None) or "{}")
        return status.get("role") == role and (role != "standby" or status["promotable"])

    eventually(has_it, seconds=180, what=f"{site} is {role}")


def switch(hosts, old, new):
    (block,) = blocks(PAGE, "A planned switch")
    await_role(hosts, new, "standby")
    kvctl(hosts, old, f"put last {old}")
    hosts.follow(block.replace("cluster/", "{0}/").replace("standby/", "{1}/").format(old, new))
    assert kvctl(hosts, new, "get last").strip() == old
    assert "was demoted" in kvctl(hosts, old, "put last refused --timeout 1", 1)


def test_a_standby_is_set_up(hosts):
    kvctl(hosts, "cluster", "put fruit apple")
    second_site, first_site = blocks(PAGE, "Set up a standby")
    assert "the cluster is a standby of s3://backups/prod" in hosts.follow(second_site)[-2]
    assert "every keyspace has a cut" in hosts.follow(first_site)[-1]
    await_role(hosts, "standby", "standby")


def test_a_host_of_the_standby_restarts_in_its_turn(hosts):
    hosts.run(WORKSTATION, """echo 'log-format = "json"' >> standby/settings.toml; kvctl bundle standby""")
    hosts.copy("standby/s1", 6)
    assert hosts.run(6, "kvstore install s1").endswith("restarted s1\ns1 is ready\n")


def test_a_rehearsal_leaves_production_alone(hosts):
    outputs = hosts.follow(*blocks(PAGE, "A rehearsal"))
    assert outputs[-2].split()[-1] == "1"
    kvctl(hosts, "cluster", "put fruit pear")
    kvctl(hosts, "cluster", "archive cut s3://backups/prod")


def test_a_failover(hosts):
    for machine in FIRST_SITE:
        hosts.run(machine, "systemctl kill --signal=STOP kvstore; ip link set host0 down")
    hosts.follow(*blocks("runbooks/lost-site.md", "Steps"))
    assert kvctl(hosts, "standby", "get fruit").strip() == "pear"
    kvctl(hosts, "standby", "put fruit plum")
    assert "every keyspace has a cut" in hosts.run(8, "kvstore install s3")


def test_the_way_back(hosts):
    for machine in FIRST_SITE:
        hosts.run(machine, "ip link set host0 up; systemctl kill --signal=CONT kvstore")
    await_role(hosts, "cluster", "fenced")
    hosts.follow(*blocks("runbooks/site-closed.md", "Steps"))
    switch(hosts, "standby", "cluster")
    assert kvctl(hosts, "cluster", "get fruit").strip() == "plum"


def test_a_planned_switch(hosts):
    switch(hosts, "cluster", "standby")
    await_role(hosts, "cluster", "standby")
    kvctl(hosts, "standby", "archive verify s3://backups/prod")
