"""A bundle adopts running clusters as docs/adoption.md prints it, on machines with a real systemd.

The tests run in order. h1 to h3 begin as a cluster of release 0.6 without TLS, which still has the units of 0.4.
h4 is a cluster of its own.
"""

import json
import shutil
from pathlib import Path

import pytest

from tests.deploy.hosts import WORKSTATION, Hosts, blocks, hosts_missing
from tests.package.sources import ROOT
from tests.upgrade.programs import RELEASE_0_4, RELEASE_0_6, program_of

if missing := hosts_missing():
    pytest.skip(missing, allow_module_level=True)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

MACHINES = (1, 2, 3)
PLAIN = "env -u KVCTL_CA_FILE -u KVCTL_TOKEN_FILE kvctl --endpoints 10.77.0.1:7001,10.77.0.2:7001,10.77.0.3:7001"
FOLLOWER = """\
KVCTL_ENDPOINTS=10.77.0.1:7001,10.77.0.2:7001,10.77.0.3:7001
ARCHIVE_OPTIONS=--retain 30d --encryption-key-file /run/credentials/kvstore-archive.service/archive_key
"""
OPEN = """\
name = "n{machine}"
listen = "10.77.0.{machine}:7001"
slow-request-ms = {machine}000
labels = "zone=z{machine}"
initial-cluster = "n1=10.77.0.1:7001,n2=10.77.0.2:7001,n3=10.77.0.3:7001"
"""
SOLO = """\
name = "solo"
listen = "10.77.0.4:7001"
tls-ca = "/etc/kvstore/ca.crt"
tls-cert = "/etc/kvstore/solo.crt"
tls-key = "/etc/kvstore/solo.key"
root-token-file = "/etc/kvstore/token"
"""
OWN_CERTIFICATE = """
from pathlib import Path
from kvstore.server.transport.certificates import make_ca, make_node
(ca := make_ca()).write(Path('/etc/kvstore'), 'ca')
make_node(ca, 'solo', ['10.77.0.4']).write(Path('/etc/kvstore'), 'solo')
"""


def write(hosts, machine, path, text):
    hosts.run(machine, f"mkdir -p $(dirname {path}); cat > {path} <<'END'\n{text}END")


def start_unit_of_0_4(hosts, machine, unit):
    program = "s,ExecStart=,&/usr/bin/env PYTHONPATH=/opt/old ,"
    hosts.run(machine, f"sed '{program}' /opt/old/units/{unit}.service > /etc/systemd/system/{unit}.service")
    hosts.run(machine, f"systemctl enable --now {unit}")


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    folder = tmp_path_factory.mktemp("adoption")
    shutil.copytree(program_of(RELEASE_0_6)["PYTHONPATH"], folder / "old")
    shutil.copytree(Path(program_of(RELEASE_0_4)["PYTHONPATH"], "deploy/systemd"), folder / "old/units")
    with Hosts(folder) as hosts:
        hosts.install_package()
        for machine in MACHINES:
            hosts.put(machine, folder / "old", "/opt")
            write(hosts, machine, "/etc/kvstore/node.toml", OPEN.format(machine=machine))
            hosts.run(machine, "umask 077; echo the-secret-of-this-test > /etc/kvstore/secret")
            start_unit_of_0_4(hosts, machine, "kvstore")
        hosts.wait(WORKSTATION, f"{PLAIN} put fruit apple")
        write(hosts, 3, "/etc/kvstore/archive/env", FOLLOWER)
        hosts.run(3, "chmod 700 /etc/kvstore/archive; head -c 32 /dev/urandom | base64 > /etc/kvstore/archive/key")
        start_unit_of_0_4(hosts, 3, "kvstore-archive")
        hosts.wait(3, "kvctl archive verify /var/lib/kvstore-archive/ --encryption-key-file /etc/kvstore/archive/key")
        yield hosts


def members(hosts, kvctl="kvctl"):
    return {one["node_id"]: one for one in json.loads(hosts.run(WORKSTATION, f"{kvctl} members -o json"))}


def pids(hosts, machines=MACHINES):
    return [hosts.run(machine, "systemctl show kvstore -p MainPID --value") for machine in machines]


def adopt(hosts):
    """The output of kvctl bundle."""
    return hosts.follow(*blocks("adoption.md", "Make the bundle"))[-2]


def install(hosts, change="true"):
    hosts.run(WORKSTATION, f"{change}; kvctl bundle cluster")
    return hosts.follow(*blocks("adoption.md", "Install the hosts"))


def test_a_node_that_refuses_its_folder_runs_on_under_its_old_unit(hosts):
    assert "runs without TLS or authentication" in adopt(hosts)
    hosts.copy("cluster/n1", 1)
    output = hosts.run(1, """echo 'audit-log = "/usr/audit.log"' >> n1/node.toml; kvstore install n1""", 1)
    assert "runs with the previous ones again" in output
    hosts.run(1, "test ! -e /etc/kvstore/host.json; grep DynamicUser /etc/systemd/system/kvstore.service")
    assert {one["version"] for one in members(hosts, PLAIN).values()} == {"0.6.0"}


def test_a_cluster_of_the_previous_release_is_taken_over_with_its_data(hosts):
    before = members(hosts, PLAIN)
    assert "every keyspace has a cut in /var/lib/kvstore-archive" in install(hosts)[2]
    after = members(hosts)
    assert after.keys() == before.keys()
    assert {one["labels"]["zone"] for one in after.values()} == {"z1", "z2", "z3"}
    assert "0.6.0" not in {one["version"] for one in after.values()}
    assert hosts.run(WORKSTATION, f"{PLAIN} get fruit").strip() == "apple"
    for machine in MACHINES:
        hosts.run(machine, f"grep 'slow-request-ms = {machine}000' /etc/kvstore/node.toml")
        hosts.run(machine, "test ! -L /var/lib/kvstore; grep DynamicUser /etc/kvstore/by-hand/kvstore.service")
    hosts.run(3, "kvctl archive verify /var/lib/kvstore-archive --encryption-key-file /etc/kvstore/archive/key")


def test_the_rollout_of_tls_and_authentication_is_finished(hosts):
    install(hosts, """sed -i '/tls-mode/s/accept/send/' cluster/settings.toml""")
    install(hosts, "sed -i /-mode/d cluster/settings.toml")
    hosts.run(1, "grep insecure /etc/kvstore/node.toml", 1)
    hosts.run(WORKSTATION, f"{PLAIN} get fruit --timeout 2", 1)
    assert "UNAUTHENTICATED" in hosts.run(WORKSTATION, "unset KVCTL_TOKEN_FILE; kvctl get fruit", 1)
    assert hosts.run(WORKSTATION, "kvctl get fruit").strip() == "apple"


def test_a_lost_bundle_is_rebuilt_and_gets_a_new_ca_without_a_restart(hosts):
    before = pids(hosts)
    hosts.run(WORKSTATION, "mv cluster lost")
    assert "do not have the CA's key" in adopt(hosts)
    hosts.run(WORKSTATION, "diff lost/bundle.json cluster/bundle.json; diff -r lost/archive cluster/archive")
    install(hosts)
    assert "rotate the CA" in hosts.run(WORKSTATION, "kvctl bundle cluster --renew", 1)
    install(hosts, "kvctl certs ca --dir new; cat new/ca.crt >> cluster/secrets/ca.crt")
    install(hosts, "cp new/ca.key cluster/secrets; kvctl bundle cluster --renew")
    assert hosts.run(WORKSTATION, "kvctl --ca-file new/ca.crt get fruit").strip() == "apple"
    assert pids(hosts) == before


def test_only_a_folder_for_the_same_node_takes_it_over(hosts):
    kvctl = "kvctl --endpoints 10.77.0.4:7001 --ca-file /etc/kvstore/ca.crt --token-file /etc/kvstore/token"
    write(hosts, 4, "/etc/kvstore/node.toml", SOLO)
    hosts.run(4, f'useradd --system --user-group kvstore; /opt/kvstore/bin/python -c "{OWN_CERTIFICATE}"')
    hosts.run(4, "cd /etc/kvstore; for f in secret token; do echo the-$f-of-another-test > $f; done")
    hosts.run(4, "cd /etc/kvstore; chmod 644 solo.key; chgrp kvstore .; chmod 750 .")
    hosts.put(4, ROOT / "deploy/systemd/kvstore.service", "/etc/systemd/system")
    unit = "/etc/systemd/system/kvstore.service"
    hosts.run(4, f"sed -i 's,--data [^ ]*,--data /var/log/kvstore/data --scrub-seconds 600,' {unit}")
    hosts.run(4, "systemctl enable --now kvstore")
    hosts.wait(4, f"{kvctl} put fruit pear")
    before = pids(hosts, [4])

    output = hosts.run(4, "kvctl bundle other --host solo=10.77.0.4; kvstore install other/solo --force", 1)
    assert "another cluster secret, root token, CA" in output
    assert "lacks its scrub-seconds" in hosts.run(4, "kvctl bundle own --adopt; kvstore install own/solo --force", 1)
    hosts.run(4, "echo 'scrub-seconds = 600' >> own/settings.toml; kvctl bundle own")
    assert "its data is in /var/log/kvstore/data" in hosts.run(4, "kvstore install own/solo --force", 1)
    assert "set up by hand" in hosts.run(4, "kvstore uninstall --purge --force", 1)
    assert pids(hosts, [4]) == before

    hosts.run(4, "systemctl stop kvstore; rmdir /var/lib/kvstore; mv /var/log/kvstore/data /var/lib/kvstore")
    assert "does not run" in hosts.run(4, "kvstore install own/solo --force", 1)
    hosts.run(4, f"sed -i s,/var/log/kvstore/data,/var/lib/kvstore, {unit}; systemctl daemon-reload")
    hosts.wait(4, f"systemctl start kvstore; {kvctl} get fruit")
    assert hosts.run(4, "kvstore install own/solo --force").endswith("restarted solo\nsolo is ready\n")
    assert hosts.run(4, f"{kvctl} get fruit").strip() == "pear"
    assert hosts.run(4, "find /etc/kvstore -maxdepth 1 -type f -perm /o=rwx") == ""
    assert hosts.run(4, "kvstore install own/solo") == "solo is ready\n"
