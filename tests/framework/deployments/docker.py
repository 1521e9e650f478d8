"""A Docker daemon in a sandbox, which shares nothing with a Docker daemon of the machine."""

import json
from pathlib import Path

import pytest

from tests.framework.deployments.sandbox import CACHE, WAIT_SECONDS, Sandbox, require
from tests.framework.processes.cluster import wait_until


def start_docker(sandbox: Sandbox, data: Path) -> None:
    """Starts a Docker daemon that keeps its images and volumes in `data`, and waits until `docker` reaches it."""
    require("dockerd", "docker", "docker-compose", "docker-buildx", "iptables")
    settings = sandbox.directory / ".docker"
    settings.mkdir()
    (settings / "config.json").write_text(json.dumps({"cliPluginsExtraDirs": [str(CACHE / "tools" / "bin")]}))
    sandbox.hide_cgroup_v1()
    daemon = sandbox.start(
        "dockerd",
        f"""
        mount -t tmpfs none /etc/docker
        exec dockerd --data-root {data} --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent /{sandbox.cgroup}
        """,
    )

    def responds() -> bool:
        if daemon.poll() is not None:
            log = (sandbox.directory / "dockerd.log").read_text()
            pytest.fail(f"NOT TESTED: Docker does not start on this machine:\n{log}", pytrace=False)
        return sandbox.attempt("docker version").returncode == 0

    wait_until(responds, "Docker", WAIT_SECONDS, poll_seconds=1)
