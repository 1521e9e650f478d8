"""The Kubernetes manifests agree with the schemas, with each other, and with the program that they start."""

import re
import shlex
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftcache.cli.server.serve import FLAGS
from raftcache.cli.toolkit.exits import ExitCode
from raftcache.config import load
from raftcache.server.supervisor import STOP_SECONDS
from raftcache.version import VERSION
from tests.framework.deploy_tools import BIN, DEPLOY, TOP, run
from tests.framework.documents import BLOCK, Reader

KUSTOMIZATION = yaml.safe_load((DEPLOY / "kubernetes/kustomization.yaml").read_text())
FILES = [DEPLOY / "kubernetes" / name for name in KUSTOMIZATION["resources"]]


def spec(kind: str, name: str = "raftcache") -> dict[str, Any]:
    objects = (each for path in FILES for each in yaml.safe_load_all(path.read_text()))
    return next(each["spec"] for each in objects if (kind, name) == (each["kind"], each["metadata"]["name"]))


def test_the_objects_fit_each_other() -> None:
    """No schema notices a selector that matches nothing, or a pod that is killed while it drains."""
    pods = spec("StatefulSet")
    labels, pod = pods["template"]["metadata"]["labels"], pods["template"]["spec"]
    names = spec("Service", pods["serviceName"])
    assert names["publishNotReadyAddresses"]
    assert labels == names["selector"] == spec("Service")["selector"]
    assert {"matchLabels": labels} == pods["selector"] == spec("PodDisruptionBudget")["selector"]
    _, seconds = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    assert int(seconds) + STOP_SECONDS < pod["terminationGracePeriodSeconds"]
    assert VERSION == KUSTOMIZATION["images"][0]["newTag"]


def test_the_pods_have_valid_settings_and_serve_no_stranger() -> None:
    """They require access control, do without `tls.insecure`, and have an admin port that the kubelet can probe."""
    (server,) = spec("StatefulSet")["template"]["spec"]["containers"]
    options = [re.sub(r"\$\(\w+\)", "x", each).removeprefix("--").split("=", 1) for each in server["args"][1:]]
    config = load(
        flags=dict(
            value.split("=") if name == "set" else (FLAGS[name.replace("-", "_")], value) for name, value in options
        )
    )
    assert (True, False, "off") == (config.auth.required, config.tls.insecure, config.tls.client_auth_of("admin"))
    assert {"HTTPS"} == {server[f"{kind}Probe"]["httpGet"]["scheme"] for kind in ("startup", "liveness", "readiness")}


@pytest.mark.long
def test_the_manifests_satisfy_the_schemas(tmp_path: Path) -> None:
    """The manifests pass the Kubernetes schemas, and a misspelt field does not."""
    validate = [BIN / "kubernetes-validate", "--strict"]
    assert 5 == run(*validate, *FILES).count("passed for resource")
    canary = tmp_path / "canary.yaml"
    canary.write_text(FILES[0].read_text().replace("livenessProbe", "lifenessProbe"))
    assert subprocess.run([*validate, canary], capture_output=True, check=False).returncode


@pytest.mark.long
def test_the_containers_become_a_cluster(tmp_path: Path) -> None:
    """On loopback addresses, pods are live but not ready without a quorum, and ready after the Job, which may run twice. A
    pod's admin token gets in at its shared port, and a stranger gets nothing, before or after the Job.
    """
    (server,) = spec("StatefulSet")["template"]["spec"]["containers"]
    (job,) = spec("Job", "raftcache-init")["template"]["spec"]["containers"]
    attempts = spec("Job", "raftcache-init")["backoffLimit"]

    def command(container: dict[str, Any], pod: int = 0) -> str:
        text = shlex.join(["raftcache", *container["args"]])
        for there, here in {
            "$(POD)": f"raftcache-{pod}",
            "0.0.0.0": f"127.0.0.{pod + 1}",
            "6379": "7403",
            "/var/lib/raftcache": f"data-{pod}",
            "/etc/raftcache/tls": "certs/node-pods",
            "/etc/raftcache/ca": "certs/ca",
            "/etc/raftcache/": "",
            "/run/bootstrap/": "",
        }.items():
            text = text.replace(there, here)
        return re.sub(
            r"raftcache-(\d)\.raftcache-pods\.\$\(NAMESPACE\)\.svc", lambda pod: f"127.0.0.{int(pod[1]) + 1}", text
        )

    def probe(kind: str) -> str:
        return f"curl -fsS --cacert certs/ca.crt https://127.0.0.1:7402{server[kind]['httpGet']['path']}"

    def refused(words: str) -> str:
        return f"raftcache {words} && exit 1 || [ $? = {ExitCode.PERMISSION:d} ]"

    ((_, certificates),) = BLOCK.findall((TOP / "docs/operating/kubernetes.md").read_text())
    script = [
        certificates,
        "export RAFTCACHE_LIMITS__MEMORY_BYTES_MAX=1GiB",  # two nodes at most, on any machine
        *(
            f"{command(server, pod)} --ready-file {pod} & until [ -e {pod} ]; do kill -0 $!; sleep 0.2; done"
            for pod in range(3)
        ),
        probe("livenessProbe"),
        f"if {probe('readinessProbe')}; then exit 1; fi",
        "export RAFTCACHE_ENDPOINTS=127.0.0.1:7400 RAFTCACHE_CA=certs/ca.crt",
        *map(refused, ("status", "get k", "init 127.0.0.1:7401")),
        *[f"for _ in $(seq {attempts}); do {command(job)} && break; done"] * 2,
        f"{probe('readinessProbe')} --retry 100 --retry-delay 1",
        "for _ in 1 2 3 4; do raftcache --token-file data-0/admin.token put k v; done",  # at either node of the pod
        refused("get k"),
    ]
    reader = Reader(tmp_path)
    try:
        assert "nothing was changed" in reader.type("sh", "\n".join(script))
    finally:
        reader.leave()
