"""A Kubernetes cluster that runs pods: three Nodes in three zones, each with a kubelet, containerd and kube-proxy.

The control plane and CoreDNS run on a bridge that has no route outside. Volumes are local directories. It needs root.

Invariant: every process is in one PID namespace, so all end with its first, as do the mounts and the network.
Invariant: the kubelets change no setting of the machine's kernel.
"""

import contextlib
import json
import os
import subprocess
from pathlib import Path

from kvstore.system.child_process import tie_to_parent
from kvstore.testing.polling import eventually
from kvstore.testing.secure import secure_flags
from tests.deploy.chart import ZONE
from tests.deploy.control_plane import API_SECURITY, write_kubeconfig

CNI = Path("/usr/lib/cni")  # Debian's containernetworking-plugins
PROGRAMS = (
    "etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy", "kubectl", "helm",
    "coredns", "containerd", "ctr", "iptables", CNI / "bridge",
)  # fmt: skip
NODES = {"a": 1, "b": 2, "c": 3}  # each is also a zone; Node N has 10.78.0.N, and its pods 10.79.N.*
HUB, SERVICES, API_SERVICE = "10.78.0.254", "10.80.0.0/24", "10.80.0.1"
SANDBOX = "docker.io/library/kvstore-test-sandbox:local"
# A kubelet writes these unless they have these values already. It is shown files in their place.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}
# With the cache that many clusters have, so a pod's old address is served for up to 30 s. Other names do not exist.
COREFILE = """cluster.local {
    errors
    cache 30
    kubernetes {
        kubeconfig config
        ttl 30
    }
}
. {
    template ANY ANY {
        rcode NXDOMAIN
    }
}
"""


class Kubernetes(contextlib.ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self._cgroup = f"kvstore-kubelets-{os.getpid()}"
        self._first = 0  # the id of the namespace's first process

    def start(self, images):
        """`images` is a file from `docker save`, which must include SANDBOX."""
        secure_flags(self.folder, [HUB, API_SERVICE])
        write_kubeconfig(self.folder, f"https://{HUB}:6443")
        self._make_cgroups()
        self._isolate()
        self._start_control_plane()
        for name, number in NODES.items():
            self._start_node(name, number, images)
        self.wait(f"kubectl wait --for=condition=Ready node {' '.join(NODES)}")
        self._make_volumes()

    def _write(self, path, /, **document):
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / path).write_text(json.dumps(document))

    def _make_cgroups(self):
        mounts = subprocess.check_output(["findmnt", "-nlt", "cgroup,cgroup2", "-o", "TARGET"], text=True).split()
        for group in (Path(mount, self._cgroup) for mount in mounts):
            for name in NODES:
                (group / name).mkdir(parents=True)
            delete = ["find", group, "-depth", "-type", "d", "-delete"]
            self.callback(eventually, lambda delete=delete: subprocess.run(delete, capture_output=True).returncode == 0)

    def _isolate(self):
        # A shell reaps the orphans that it inherits.
        command = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c"]
        script = "echo; while true; do sleep 3600 & wait; done"
        holder = subprocess.Popen([*command, script], stdout=subprocess.PIPE, preexec_fn=tie_to_parent())
        self.enter_context(holder)
        self.callback(holder.kill)
        holder.stdout.readline()
        self._first = int(subprocess.check_output(["pgrep", "--parent", str(holder.pid)]))
        self.shell(f"""
            mount -t tmpfs tmpfs /run
            ip link set lo up
            ip link add br0 up type bridge
            ip address add {HUB}/24 dev br0
        """)

    def _start_control_plane(self):
        self._serve("etcd", "etcd --unsafe-no-fsync")
        self._serve(
            "kube-apiserver",
            f"kube-apiserver --etcd-servers=http://localhost:2379 --advertise-address={HUB} --cert-dir=. "
            f"--service-cluster-ip-range={SERVICES} --kubelet-preferred-address-types=InternalIP {API_SECURITY}",
        )
        self.wait("kubectl get --raw /readyz", seconds=180)
        shared = "--kubeconfig=config --secure-port=0 --leader-elect=false"
        self._serve("kube-scheduler", f"kube-scheduler {shared}")
        self._serve(
            "kube-controller-manager",
            f"kube-controller-manager {shared} --root-ca-file=ca.crt --flex-volume-plugin-dir=plugins "
            "--use-service-account-credentials",
        )
        (self.folder / "Corefile").write_text(COREFILE)
        self._serve("coredns", "coredns")

    def _start_node(self, name, number, images):
        home, address = self.folder / name, f"10.78.0.{number}"
        self._configure_node(name, number)
        others = [other for other in NODES.values() if other != number]
        routes = [f"ip -n {name} route add 10.79.{other}.0/24 via 10.78.0.{other}" for other in others]
        self.shell(f"""
            ip netns add {name}
            ip link add to-{name} up master br0 type veth peer name eth0 netns {name}
            ip -n {name} link set lo up
            ip -n {name} link set eth0 up
            ip -n {name} address add {address}/24 dev eth0
            ip -n {name} route add default via {HUB}
            {"; ".join(routes)}
            ip route add 10.79.{number}.0/24 via {address}
        """)
        shown = [
            f"echo {value} > {home}/{Path(path).name}; mount --bind {home}/{Path(path).name} /proc/sys/{path}"
            for path, value in KERNEL_SETTINGS.items()
        ]
        (home / "boot").write_text(f"""
            hostname {name}
            {"; ".join(shown)}
            for folder in lib log; do mkdir {home}/$folder; mount --bind {home}/$folder /var/$folder; done
            mount -t tmpfs tmpfs /run
            mount --make-rshared /
            containerd --config {home}/containerd.toml &>{home}/containerd.log &
            # ctr waits for a socket that is missing, but not for one that does not listen yet.
            timeout 60 sh -c 'until ctr version >/dev/null; do sleep 0.2; done'
            ctr --namespace k8s.io images import {images}
            kube-proxy --kubeconfig=config --cluster-cidr=10.79.0.0/16 --conntrack-max-per-core=0 &>{home}/proxy.log &
            kubelet --kubeconfig=config --config={home}/kubelet.json --node-ip={address} --node-labels={ZONE}={name}
        """)
        self._serve(name, f"nsenter --net=/run/netns/{name} unshare --mount --uts bash -e {home}/boot")

    def _configure_node(self, name, number):
        self._write(
            f"{name}/kubelet.json",
            apiVersion="kubelet.config.k8s.io/v1beta1",
            kind="KubeletConfiguration",
            authentication={"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            authorization={"mode": "AlwaysAllow"},
            cgroupRoot=f"/{self._cgroup}/{name}",
            clusterDNS=[HUB],
            clusterDomain="cluster.local",
            resolvConf="",
            failSwapOn=False,
            failCgroupV1=False,
            volumePluginDir="/var/lib/plugins",
            evictionHard={"memory.available": "1Mi"},  # the machine's disk is not the Node's to manage
            imageGCHighThresholdPercent=100,
        )
        addresses = {"type": "host-local", "subnet": f"10.79.{number}.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
        bridge = {"type": "bridge", "isGateway": True, "hairpinMode": True, "ipam": addresses}
        self._write(f"{name}/cni/pods.conflist", cniVersion="0.4.0", name="pods", plugins=[bridge])
        (self.folder / name / "containerd.toml").write_text(f"""
            version = 2
            [plugins."io.containerd.internal.v1.opt"]
            path = "/var/lib/opt"
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{SANDBOX}"
            restrict_oom_score_adj = true  # not every machine lets root lower that score
            cni = {{bin_dir = "{CNI}", conf_dir = "{self.folder / name}/cni"}}
        """)

    def _make_volumes(self):
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        self.create(
            apiVersion="storage.k8s.io/v1",
            kind="StorageClass",
            metadata={"name": "local", "annotations": default},
            provisioner="kubernetes.io/no-provisioner",
            volumeBindingMode="WaitForFirstConsumer",
        )
        volumes = []
        for name in (f"{node}-{number}" for node in NODES for number in range(8)):  # none is used twice
            (self.folder / "volumes" / name).mkdir(parents=True)
            term = {"matchExpressions": [{"key": ZONE, "operator": "In", "values": [name[0]]}]}
            spec = {
                "capacity": {"storage": "20Gi"},
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": "local",
                "local": {"path": str(self.folder / "volumes" / name)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            }
            volumes.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})
        self.create(apiVersion="v1", kind="List", items=volumes)

    def _inside(self, script):
        variables = [f"PATH={os.environ['PATH']}", f"HOME={self.folder}", f"KUBECONFIG={self.folder}/config"]
        entering = ["nsenter", f"--target={self._first}", "--net", "--mount", "--pid"]
        return [*entering, "env", "-i", f"--chdir={self.folder}", *variables, "bash", "-euo", "pipefail", "-c", script]

    def _serve(self, name, command):
        self.shell(f"setsid --fork {command} &>{name}.log </dev/null")

    def attempt(self, script, given=""):
        """Runs a script beside the control plane. `stdout` has both of its output streams."""
        streams = {"input": given, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.run(self._inside(script), timeout=900, check=False, **streams)

    def shell(self, script, given=""):
        done = self.attempt(script, given)
        assert done.returncode == 0, f"{script}\n{done.stdout}"
        return done.stdout

    def wait(self, script, seconds=300):
        eventually(lambda: self.attempt(f"sleep 1; {script}").returncode == 0, seconds=seconds, what=script)

    def create(self, **document):
        self.shell("kubectl create -f -", json.dumps(document))
