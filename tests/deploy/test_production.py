"""docs/production.md and hosts.md work as printed, on machines with a real systemd, bucket and Prometheus.

The tests are one cluster's life, so they run in order, and each starts where the one before has ended.
"""

import json
import shutil

import pytest

from kvstore.testing.polling import eventually
from tests.deploy.bucket import start_bucket
from tests.deploy.hosts import WORKSTATION, Hosts, blocks, hosts_missing
from tests.package.sources import ROOT

if missing := hosts_missing():
    pytest.skip(missing, allow_module_level=True)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PAGE, UPKEEP = "production.md", "hosts.md"
ETCDCTL = (
    "etcdctl --endpoints https://10.77.0.1:2379 --cacert cluster/secrets/ca.crt --command-timeout 60s "
    '--dial-timeout 30s --user "root:$(head -n 1 cluster/secrets/root-token)"'
)
SERVED = "import ssl; print(ssl.get_server_certificate(('10.77.0.{}', 7001)), end='')"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    folder = tmp_path_factory.mktemp("production")
    with Hosts(folder) as hosts:
        hosts.install_package()
        for program in ("etcdctl", "etcdutl", "prometheus"):
            hosts.put(WORKSTATION, shutil.which(program) or pytest.skip(f"needs {program}"), "/usr/local/bin")
        start_bucket(hosts, folder / "bucket")
        yield hosts


def pids(hosts, *machines):
    return [int(hosts.run(machine, "systemctl show kvstore -p MainPID --value")) for machine in machines]


def install(hosts, machine, options="", exit_code=0):
    hosts.copy(f"cluster/n{machine}", machine)
    return hosts.run(machine, f"kvstore install n{machine} {options}", exit_code)


def change(hosts, script):
    hosts.run(WORKSTATION, f"{script}; kvctl bundle cluster")


def query(hosts, expression):
    answer = hosts.run(
        WORKSTATION, f"sleep 1; curl -sSf 127.0.0.1:9090/api/v1/query --data-urlencode 'query={expression}'", None
    )
    return {one["metric"]["instance"] for one in json.loads(answer)["data"]["result"]} if answer else None


def test_six_commands_create_a_cluster(hosts):
    # One host has a disk of its own for the data.
    hosts.run(3, "mkdir -p /disk/lost+found /var/lib/kvstore; echo '/disk /var/lib/kvstore none bind' >> /etc/fstab")
    hosts.run(3, "systemctl daemon-reload")
    (block,) = blocks(PAGE, "Create the cluster")
    outputs = hosts.follow(block)
    assert len(outputs) == 6
    assert "is not ready: it has found no cluster (waiting for n2, n3)" in outputs[1]
    assert f"```text\n{outputs[3]}```" in (ROOT / "docs" / PAGE).read_text()
    hosts.run(WORKSTATION, "kvctl put fruit apple")
    hosts.run(3, "test -e /disk/FORMAT")
    assert hosts.run(2, ". /etc/kvstore/client.env; kvctl get fruit").strip() == "apple"
    assert "UNAUTHENTICATED" in hosts.run(WORKSTATION, "unset KVCTL_TOKEN_FILE; kvctl get fruit", 1)
    assert hosts.run(3, "find /etc/kvstore /var/lib/kvstore/ -type f -perm /o=rwx") == ""


def test_prometheus_scrapes_every_node(hosts):
    (block,) = blocks(PAGE, "Monitoring")
    hosts.run(WORKSTATION, f"systemd-run --working-directory /root {block.strip()} --storage.tsdb.path /root/tsdb")
    eventually(lambda: query(hosts, "up == 1") == {"n1", "n2", "n3"}, seconds=120)
    assert "KvstoreNodeDown" in hosts.run(
        WORKSTATION, "curl -sSf 127.0.0.1:9090/api/v1/rules | grep -o KvstoreNodeDown"
    )


def test_etcdctl_saves_a_snapshot(hosts):
    hosts.run(WORKSTATION, f"{ETCDCTL} put greeting hello; {ETCDCTL} snapshot save snapshot.db")
    assert json.loads(hosts.run(WORKSTATION, "etcdutl snapshot status snapshot.db -w json"))["totalKey"] >= 1


def test_a_wrong_folder_changes_nothing(hosts):
    before = pids(hosts, 1)
    for machine in (1, 4):
        hosts.copy("cluster/n2", machine)
    assert "this machine is the host n1" in hosts.run(1, "kvstore install n2", 1)
    assert "not assigned to this machine" in hosts.run(4, "kvstore install n2", 1)
    assert "is masked" in hosts.run(4, "systemctl mask kvstore; kvstore install n2", 1)
    hosts.run(4, "systemctl unmask kvstore; test ! -e /etc/kvstore")
    assert "does not match --tls-key" in hosts.run(1, "cp n2/node.key n1; kvstore install n1", 1)
    hosts.copy("cluster/n1", 1)
    assert "would refuse the new cluster secret" in hosts.run(
        1, "echo a-secret-that-no-peer-has > n1/secret; kvstore install n1 --wait-max 1", 1
    )
    assert install(hosts, 1) == "n1 is ready\n"
    assert pids(hosts, 1) == before


def test_certificates_are_renewed_without_a_restart(hosts):
    before, old = pids(hosts, 1, 2, 3), hosts.run(WORKSTATION, "cat cluster/n1/node.crt")
    hosts.follow(*blocks(UPKEEP, "Renew the certificates"))
    for machine in (1, 2, 3):
        served = hosts.run(WORKSTATION, f'python3.15 -c "{SERVED.format(machine)}"')
        assert served == hosts.run(WORKSTATION, f"cat cluster/n{machine}/node.crt") != old
    assert pids(hosts, 1, 2, 3) == before


def test_secrets_and_the_ca_are_rotated_without_a_restart(hosts):
    before = pids(hosts, 1, 2, 3)
    hosts.run(WORKSTATION, "cp cluster/secrets/root-token old-token; kvctl certs ca --dir new-ca")
    steps = [
        ("head -c 32 /dev/urandom | base64 >> $f", "cat new-ca/ca.crt >> cluster/secrets/ca.crt"),
        ("tac $f > new; cp new $f", "cp new-ca/ca.key cluster/secrets; kvctl bundle cluster --renew"),
        ("sed -i 2d $f", "cp new-ca/ca.crt cluster/secrets"),
    ]
    for step, (secrets, ca) in enumerate(steps):
        change(hosts, f"for f in cluster/secrets/secret cluster/secrets/root-token; do {secrets}; done; {ca}")
        if step:  # n3 has yet to install the previous step
            assert "n3" in install(hosts, 1, "--wait-max 1", exit_code=1)
            hosts.run(3, "kvstore install n3")
        for machine in (1, 2, 3):
            hosts.copy(f"cluster/n{machine}", machine)
        for process in [hosts.start(machine, f"kvstore install n{machine}") for machine in (1, 2)]:
            hosts.finish(process)
    hosts.run(3, "kvstore install n3")
    assert pids(hosts, 1, 2, 3) == before
    assert "UNAUTHENTICATED" in hosts.run(WORKSTATION, "kvctl --token-file old-token get fruit", 1)


def test_a_setting_is_rolled_out(hosts):
    before = pids(hosts, 1, 2, 3)
    hosts.follow(*blocks(UPKEEP, "Change a setting"))
    assert "kvstore-bucket-locks" in hosts.run(WORKSTATION, "kvctl keyspaces")
    assert "other keyspace" not in hosts.run(WORKSTATION, "kvctl doctor || true")
    assert all(old != new for old, new in zip(before, pids(hosts, 1, 2, 3), strict=True))
    hosts.run(1, ". /etc/kvstore/client.env; kvctl --endpoints 127.0.0.1:7001 keyspaces create audited")
    hosts.wait(1, "grep audited /var/log/kvstore/audit.log")


def test_hosts_that_are_installed_together_restart_in_turn(hosts):
    for machine in (1, 2, 3):  # as a release that is installed in place does
        hosts.run(machine, "touch /opt/kvstore/lib/python*/site-packages/kvstore/__init__.py")
    for process in [hosts.start(machine, f"kvstore install n{machine} --wait-max 150") for machine in (1, 2, 3)]:
        assert "restarted" in hosts.finish(process)
    absences = []
    for machine in (1, 2, 3):
        lines = hosts.run(machine, "journalctl -u kvstore -o cat | grep -E 'serve: (stopping|serving)' | tail -n 2")
        absences.append([line.split()[0] for line in lines.splitlines()])
    times = [time for absence in sorted(absences) for time in absence]
    assert len(times) == 6
    assert times == sorted(times)


def test_a_release_in_another_directory_takes_over(hosts):
    hosts.copy("source", 1)
    hosts.copy("wheels", 1)
    (block,) = blocks(UPKEEP, "Upgrade")
    output = hosts.run(1, f"export PIP_NO_INDEX=1 PIP_FIND_LINKS=/root/wheels; cd source\n{block}")
    assert output.endswith("restarted n1\nn1 is ready\n")
    assert "/opt/kvstore-next/bin/kvstore serve" in hosts.run(1, "ps -u kvstore -o args -ww")


def test_a_host_changes_its_address(hosts):
    hosts.run(2, "ip address del 10.77.0.2/24 dev host0; ip address add 10.77.0.22/24 dev host0")
    hosts.run(WORKSTATION, "kvctl bundle cluster --host n2=10.77.0.22")
    assert install(hosts, 2).endswith("restarted n2\nn2 is ready\n")
    hosts.run(2, "ip address add 10.77.0.2/24 dev host0")  # for the last test
    hosts.wait(WORKSTATION, "kvctl members | grep 10.77.0.22:7001; kvctl node can-stop --host n1")
    for machine in (1, 3):
        assert "restarted" not in install(hosts, machine)


def test_settings_that_a_node_refuses_are_rolled_back(hosts):
    change(hosts, "sed -i s,/var/log/kvstore/audit.log,/var/log/audit.log, cluster/settings.toml")
    output = install(hosts, 1, exit_code=1)
    assert "the systemd unit can write to /var/log/kvstore/" in output
    assert "runs with the previous ones again" in output
    hosts.run(1, "grep /var/log/kvstore/audit.log /etc/kvstore/node.toml; systemctl is-active kvstore")
    change(hosts, "sed -i /^audit-log/d cluster/settings.toml")


def test_settings_that_the_follower_refuses_are_rolled_back(hosts):
    hosts.run(3, "echo ARCHIVE_OPTIONS=--retian 30d >> n3/archive/env; echo new > n3/archive/added")
    output = hosts.run(3, "kvstore install n3", 1)
    assert "--retian" in output
    assert "every keyspace has a cut" in output
    assert "runs with the previous ones again" in output
    hosts.run(3, "grep retian /etc/kvstore/archive/env", 1)
    hosts.run(3, "test ! -e /etc/kvstore/archive/added; rm n3/archive/added")
    hosts.run(3, "systemctl is-active kvstore-archive")


def test_no_host_stops_while_another_is_down(hosts):
    hosts.run(2, "systemctl disable --now kvstore")
    before = pids(hosts, 1)
    assert "would have no majority" in install(hosts, 1, "--wait-max 5", exit_code=1)
    assert "would have no majority" in hosts.run(1, "kvstore uninstall --purge --wait-max 2", 1)
    assert pids(hosts, 1) == before
    change(hosts, """echo 'audit-log = "/var/log/kvstore/audit.log"' >> cluster/settings.toml""")


def test_the_lost_host_is_replaced(hosts):
    before = pids(hosts, 1, 3)
    hosts.run(WORKSTATION, "kvctl tokens revoke prometheus")
    for block in blocks(UPKEEP, "Replace a host"):
        hosts.follow(block)
    assert pids(hosts, 1, 3) == before
    hosts.wait(WORKSTATION, "kvctl node can-stop --host n1")
    assert {one["name"] for one in json.loads(hosts.run(WORKSTATION, "kvctl members -o json"))} == {"n1", "n3", "n4"}
    assert json.loads(hosts.run(WORKSTATION, "kvctl tokens list -o json")) == [], "it stays revoked"


def test_the_cluster_comes_back_after_a_reboot(hosts):
    hosts.reboot(1, 3, 4)
    assert hosts.wait(WORKSTATION, "kvctl get fruit").strip() == "apple"
    hosts.wait(WORKSTATION, "kvctl status")
    assert "every keyspace has a cut" in hosts.wait(3, "kvstore install n3")


def test_uninstalling_keeps_the_data_unless_it_purges(hosts):
    members = 'kvctl members -o json | grep -oE \'"node_id":"[^"]+\' | sort'
    before = hosts.run(WORKSTATION, members)
    hosts.run(4, "kvstore uninstall; test ! -e /etc/systemd/system/kvstore.service")
    assert "n4 is ready" in hosts.run(4, "kvstore install n4")
    assert hosts.run(WORKSTATION, members) == before

    hosts.run(4, "mkdir /var/lib/kvstore/more /other; touch /other/file; mount --bind /other /var/lib/kvstore/more")
    assert "would erase the volume" in hosts.run(4, "kvstore uninstall --purge --force", 1)
    hosts.run(4, "test -e /other/file; umount /var/lib/kvstore/more; systemctl is-active kvstore")

    hosts.run(WORKSTATION, "kvctl put fruit pear")
    hosts.run(3, "systemctl stop kvstore-archive")  # it takes a last cut
    hosts.wait(WORKSTATION, "kvctl node can-stop --host n1")
    hosts.follow(*blocks(UPKEEP, "Uninstall"))
    for machine in (2, 3, 4):
        hosts.run(machine, "kvstore uninstall --purge --force")
    for machine in (1, 2, 3, 4):
        assert hosts.run(
            machine, "find /etc /var/lib/kvstore* /var/log -path '*kvstore*' 2>/dev/null || true"
        ).split() == (
            ["/var/lib/kvstore"] if machine == 3 else []  # its mount point
        )
        hosts.run(machine, "pgrep -u kvstore", 1)
    assert hosts.run(1, "kvstore uninstall --purge") == "nothing is installed\n"


def test_the_archive_restores_the_cluster(hosts):
    steps = "".join(blocks("runbooks/lost-cluster.md", "Steps"))
    outputs = hosts.follow(steps.replace("n2", "n4").replace("10.77.0.2", "10.77.0.4"))  # n4 has replaced n2
    assert "every keyspace has a cut" in outputs[-1]
    assert hosts.run(WORKSTATION, "kvctl get fruit").strip() == "pear"
    assert hosts.run(WORKSTATION, f"{ETCDCTL} get greeting --print-value-only").strip() == "hello"


def test_a_host_of_two_processes_archives_to_a_directory(hosts):
    hosts.run(2, "head -c 32 /dev/urandom | base64 > key")
    options = "--processes 2 --archive /mnt/backup/a --encryption-key-file key"
    output = hosts.run(
        2, f"umask 077; kvctl bundle cluster --host solo=h2:7101 {options}; kvstore install cluster/solo"
    )
    assert output.endswith("solo is ready\nevery keyspace has a cut in /mnt/backup/a\n")
    hosts.run(2, "kvctl archive verify /mnt/backup/a --encryption-key-file key")
    assert "replaced node.crt" in hosts.run(2, "kvctl bundle cluster --renew; kvstore install cluster/solo")


def test_a_hung_host_is_restarted_by_force(hosts):
    hosts.run(2, "systemctl kill --signal=STOP kvstore")
    assert "restarted solo\nsolo is ready" in hosts.run(2, "kvstore install cluster/solo --force --wait-max 19")


def test_a_host_that_keeps_crashing_is_uninstalled(hosts):
    folder = "/run/systemd/system/kvstore.service.d"
    crash = "[Service]\\nExecStart=\\nExecStart=timeout 2 sleep 9\\n"
    hosts.run(2, f"mkdir {folder}; printf '{crash}' > {folder}/crash.conf")
    hosts.run(2, "systemctl daemon-reload; systemctl restart kvstore")
    hosts.run(2, "kvstore uninstall --purge; kvctl archive verify /mnt/backup/a --encryption-key-file key")
