"""A Kubernetes of one machine in a sandbox, with Services, DNS names, volumes and raftcache's image.

Run as a program (`make kubernetes`), it opens a shell in which `helm` and `kubectl` reach that Kubernetes. Programs in
the sandbox reach its Services and pods by their names. Everything is removed when the shell ends.
"""

import json
import os
import secrets
import sys
import tempfile
from pathlib import Path

import pytest
import yaml

from raftcache.version import VERSION
from tests.framework.deploy_tools import DEPLOY
from tests.framework.deployments.artifacts import IMAGE, build_artifacts
from tests.framework.deployments.sandbox import ADDRESS, CACHE, WAIT_SECONDS, Sandbox, open_sandbox, require
from tests.framework.processes.cluster import wait_until

REPOSITORY = "registry.example.com/raftcache"
"""The name under which Kubernetes has the image. The documents use the same one."""
ONE_MACHINE = {"podAntiAffinity": "preferred", "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}}}
"""The chart's values that let all pods share one small machine."""

POD_NETWORK, SERVICE_NETWORK = "198.51.100.0/24", "203.0.113.0/24"  # RFC 5737
VOLUMES = 32
"""The number of volumes. Each serves one claim, and is not used again."""

PREPARE = """
mkdir -p var/{lib,log} volumes
mount --bind var/lib /var/lib
mount --bind var/log /var/log
# The kubelet insists on these settings, which would hold for the whole machine. It sees files with its values instead.
for each in vm/{overcommit_memory=1,panic_on_oom=0} kernel/{panic=10,panic_on_oops=1} \
        kernel/keys/{root_maxkeys=1000000,root_maxbytes=25000000}; do
    file=$(mktemp -p /run); echo "${each#*=}" > "$file"; mount --bind "$file" "/proc/sys/${each%=*}"
done
# With version 1 of control groups, the pods stay below the test's own groups, and so within their limits.
sed /^0::/d /proc/self/cgroup | while IFS=: read -r _ controllers path; do
    top=/sys/fs/cgroup/${controllers#name=} own=$(mktemp -dp /run)
    mount --bind "$top$path" "$own"; umount "$top"; mount --move "$own" "$top"
    mkdir "$top/$CGROUP"
done
[ ! -e /sys/fs/cgroup/cgroup.controllers ] || mkdir "/sys/fs/cgroup/$CGROUP"
# The mounts are private copies by now, so this shares them only with the containers.
mount --make-rshared /
ip link add cni0 type bridge
ip link set cni0 up
ip route add default dev cni0 src "$ADDRESS"
openssl genrsa -out accounts.key 2048
"""


def start_kubernetes(sandbox: Sandbox, image: Path) -> None:
    """Starts Kubernetes with the image archive `image`, and waits until it can run pods. Its files are in the sandbox's
    folder `kubernetes`, and the chart is at the same relative path as in the repository.
    """
    folder = sandbox.directory / "kubernetes"
    folder.mkdir()
    (sandbox.directory / "deploy").symlink_to(DEPLOY)
    for name, content in _settings_files(folder, sandbox.cgroup).items():
        (folder / name).write_text(content)
    commands = _daemon_options()
    require(*commands, "runc", "ctr", "iptables", "helm", "kubectl")
    sandbox.environment["KUBECONFIG"] = str(folder / "kubeconfig")
    sandbox.run(f"cd {folder}; ADDRESS={ADDRESS} CGROUP={sandbox.cgroup}; chmod 600 kubeconfig\n{PREPARE}")
    daemons = {}

    def start(*names: str, until: str) -> None:
        daemons.update({name: sandbox.start(name, f"cd {folder}; exec {name} {commands[name]}") for name in names})
        wait_until(lambda: succeeds(until), until, WAIT_SECONDS, poll_seconds=2)

    def succeeds(script: str) -> bool:
        for name, daemon in daemons.items():
            if daemon.poll() is not None:
                log = (sandbox.directory / f"{name}.log").read_text()[-3000:]
                pytest.fail(f"NOT TESTED: {name} does not run on this machine:\n{log}", pytrace=False)
        return sandbox.attempt(script).returncode == 0

    start("etcd", "containerd", until="etcdctl endpoint health; ctr version")
    import_image(sandbox, image, VERSION)
    _import_pause_image(sandbox)
    start("kube-apiserver", until="kubectl get --raw /readyz")
    start("kube-controller-manager", "kube-scheduler", "kubelet", until="kubectl wait --for=condition=Ready node/one")
    start("kube-proxy", "coredns", until="curl --insecure --max-time 10 https://kubernetes.default.svc")
    # A new file system has this folder, which only root may read.
    sandbox.run(f"cd {folder}; mkdir -pm 700 volumes/{{1..{VOLUMES}}}/lost+found; kubectl create -f volumes.yaml")


def import_image(sandbox: Sandbox, image: Path, version: str) -> None:
    """Makes the image archive `image` available to pods, as that version of `REPOSITORY`."""
    sandbox.run(f"""
        ctr -n k8s.io images import {image}
        ctr -n k8s.io images tag docker.io/library/{IMAGE} {REPOSITORY}:{version}
    """)


def _import_pause_image(sandbox: Sandbox) -> None:
    """Gives containerd an image of BusyBox for the idle container that each pod has."""
    require("busybox")
    config = {"architecture": "ARCH", "os": "linux", "config": {"Entrypoint": ["/busybox", "sleep", "inf"]}}
    config["rootfs"] = {"type": "layers", "diff_ids": ["sha256:HASH"]}
    manifest = [{"Config": "config.json", "RepoTags": ["localhost/pause:1"], "Layers": ["layer.tar"]}]
    sandbox.run(f"""
        mkdir /run/pause; cd /run/pause
        tar -cf layer.tar -C /bin busybox
        sed "s/ARCH/$(dpkg --print-architecture)/; s/HASH/$(sha256sum layer.tar | head -c 64)/" <<< '{json.dumps(config)}' > config.json
        echo '{json.dumps(manifest)}' > manifest.json
        tar -c * | ctr -n k8s.io images import -
    """)


def _daemon_options() -> dict[str, str]:
    """Returns the options of each daemon, with paths relative to the folder of the settings files."""
    controller = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
    return {
        "etcd": "--data-dir etcd --unsafe-no-fsync",
        "containerd": "--config containerd.toml",
        "kube-apiserver": "--etcd-servers http://127.0.0.1:2379 --cert-dir certs --token-auth-file tokens.csv "
        f"--service-cluster-ip-range {SERVICE_NETWORK} --advertise-address {ADDRESS} "
        "--service-account-key-file accounts.key --service-account-signing-key-file accounts.key "
        "--service-account-issuer https://kubernetes.default.svc --kubelet-preferred-address-types InternalIP",
        "kube-controller-manager": f"{controller} --flex-volume-plugin-dir plugins",
        "kube-scheduler": controller,
        "kubelet": f"--kubeconfig kubeconfig --config kubelet.yaml --hostname-override one --node-ip {ADDRESS}",
        # Without the last option, it would resize the whole machine's table of connections.
        "kube-proxy": "--kubeconfig kubeconfig --hostname-override one --oom-score-adj 0 --conntrack-max-per-core 0",
        "coredns": "-conf Corefile",
    }


def _settings_files(folder: Path, cgroup: str) -> dict[str, str]:
    """Returns the text of each settings file, by its path from `folder`. Pods run in the control group `cgroup`."""
    token = secrets.token_hex(16)
    addresses = {"type": "host-local", "subnet": POD_NETWORK, "routes": [{"dst": "0.0.0.0/0"}]}
    bridge = {"type": "bridge", "bridge": "cni0", "isGateway": True, "hairpinMode": True, "ipam": addresses}
    return {
        "../resolv.conf": (
            f"nameserver {ADDRESS}\nsearch default.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n"
        ),
        "tokens.csv": f"{token},admin,1,system:masters\n",
        "pods.conflist": json.dumps({"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}),
        "kubeconfig": f"""
            current-context: one
            clusters: [{{name: one, cluster: {{server: "https://127.0.0.1:6443", insecure-skip-tls-verify: true}}}}]
            users: [{{name: admin, user: {{token: "{token}"}}}}]
            contexts: [{{name: one, context: {{cluster: one, user: admin}}}}]
        """,
        "containerd.toml": f"""
            version = 2
            disabled_plugins = ["io.containerd.internal.v1.opt"]
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "localhost/pause:1"
            restrict_oom_score_adj = true
            disable_apparmor = true
            cni = {{ bin_dir = "{CACHE}/tools/lib/cni", conf_dir = "{folder}" }}
        """,
        "kubelet.yaml": f"""
            apiVersion: kubelet.config.k8s.io/v1beta1
            kind: KubeletConfiguration
            cgroupDriver: cgroupfs
            cgroupRoot: /{cgroup}
            failSwapOn: false
            protectKernelDefaults: true
            oomScoreAdj: 0
            clusterDNS: [{ADDRESS}]
            clusterDomain: cluster.local
            resolvConf: ""
            imageGCHighThresholdPercent: 100
            evictionHard: {{memory.available: 1Mi}}
            authentication: {{anonymous: {{enabled: true}}, webhook: {{enabled: false}}}}
            authorization: {{mode: AlwaysAllow}}
            volumePluginDir: {folder}/plugins
        """,
        # As in most clusters, an answer may be 30 s old.
        "Corefile": """
            cluster.local {
                kubernetes {
                    kubeconfig kubeconfig one
                    ttl 30
                }
                cache 30
            }
            . {
                template ANY ANY {
                    rcode NXDOMAIN
                }
            }
        """,
        "volumes.yaml": "\n---".join(_volume(folder, number) for number in range(1, VOLUMES + 1)),
    }


def _volume(folder: Path, number: int) -> str:
    """Returns the manifest of a PersistentVolume whose files are below `folder`."""
    return f"""
        apiVersion: v1
        kind: PersistentVolume
        metadata: {{name: volume-{number}}}
        spec:
          capacity: {{storage: 1Ti}}
          accessModes: [ReadWriteOnce]
          local: {{path: {folder}/volumes/{number}}}
          nodeAffinity:
            required:
              nodeSelectorTerms:
                - matchExpressions: [{{key: kubernetes.io/hostname, operator: Exists}}]
    """


def main() -> int:
    """Builds the image, starts Kubernetes, and runs a shell on this program's input. Returns the shell's exit code."""
    with tempfile.TemporaryDirectory() as build, tempfile.TemporaryDirectory() as work:
        print("Building the image, and starting Kubernetes", flush=True)
        image = build_artifacts(Path(build), os.environ.get("WHEEL", "")).image
        with open_sandbox(Path(work)) as sandbox:
            start_kubernetes(sandbox, image)
            values = {"image": {"repository": REPOSITORY}} | ONE_MACHINE
            (sandbox.directory / "one-machine.yaml").write_text(yaml.safe_dump(values))
            print("Kubernetes runs until you leave this shell. Try:")
            print("    helm upgrade raftcache deploy/helm/raftcache --install -f one-machine.yaml --wait", flush=True)
            return sandbox.shell()


if __name__ == "__main__":
    sys.exit(main())
