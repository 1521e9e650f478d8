"""Containers in a sandbox that boot Debian with systemd, and stand in for the hosts of a cluster."""

import resource
import shlex
from pathlib import Path

import pytest

from tests.framework.deployments.artifacts import debian_tree
from tests.framework.deployments.sandbox import CGROUPS, WAIT_SECONDS, Sandbox, require
from tests.framework.processes.cluster import wait_until

SUBNET = "198.51.100"
SSH = """#!/bin/bash
# Usage: ssh HOST [sudo] COMMAND. Runs the command as root in the container HOST.
systemd=$(pgrep --parent "$(cat "$HOME/$1/nspawn.pid")" --exact systemd) || exit
shift
[ "$1" != sudo ] || shift
exec nsenter --target "$systemd" --all env -i -C /srv PATH=/usr/local/bin:/usr/sbin:/usr/bin bash -euo pipefail -c "$*"
"""


class SystemdHosts:
    """Containers on one network that know each other by name. Scripts in the sandbox reach them with `ssh NAME COMMAND`."""

    def __init__(self, sandbox: Sandbox) -> None:
        require("systemd-nspawn")
        self._sandbox = sandbox
        self._count = 0
        sandbox.hide_cgroup_v1()
        sandbox.run(f"""
            install -D /dev/stdin bin/ssh <<< {shlex.quote(SSH)}
            ip link add hosts up type bridge
            ip address add {SUBNET}.254/24 dev hosts
        """)
        sandbox.environment["PATH"] = f"{sandbox.directory}/bin:{sandbox.environment['PATH']}"

    def boot(self, name: str) -> None:
        """Starts a new host, and waits until its systemd has finished booting."""
        self._count += 1
        address = f"{SUBNET}.{self._count}"
        cgroup = CGROUPS / self._sandbox.cgroup / name
        # A machine that is itself a container may be unable to raise limits, so the host keeps the present ones.
        files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        nspawn = self._sandbox.start(
            name,
            f"""
            echo {address} {name} >> /etc/hosts
            mkdir -p {name}/{{changes,overlay,tree}} {cgroup}
            cd {name}
            mount -t overlay -o lowerdir={debian_tree()},upperdir=changes,workdir=overlay none tree
            echo {name} > tree/etc/hostname
            systemd-id128 new > tree/etc/machine-id
            echo $$ | tee nspawn.pid > {cgroup}/cgroup.procs
            exec systemd-nspawn --boot --directory=tree --machine={name} --register=no --keep-unit --console=passive \\
                --link-journal=no --network-bridge=hosts --bind-ro=/etc/hosts \\
                --drop-capability=CAP_SYS_RESOURCE --rlimit=NOFILE={files_max}
            """,
        )

        def has_booted() -> bool:
            if nspawn.poll() is not None:
                log = (self._sandbox.directory / f"{name}.log").read_text()
                pytest.fail(f"NOT TESTED: systemd does not boot on this machine:\n{log}", pytrace=False)
            return self._sandbox.attempt(f"ssh {name} systemctl is-active multi-user.target").returncode == 0

        wait_until(has_booted, f"{name} to boot", WAIT_SECONDS, poll_seconds=1)
        self._sandbox.run(f"""
            ip netns attach {name} $(pgrep --parent $(cat {name}/nspawn.pid) --exact systemd)
            ip -netns {name} address add {address}/24 dev host0
            ip -netns {name} link set host0 up
            ip -netns {name} route add default via {SUBNET}.254
        """)

    def copy(self, name: str, *paths: str | Path) -> None:
        """Copies files or folders into the directory in which commands run on the host `name`."""
        self._sandbox.run(f"cp -rL {' '.join(map(str, paths))} {name}/tree/srv/")

    def run(self, name: str, script: str) -> str:
        """Runs a Bash script as root on the host `name`, asserts that it succeeds, and returns its standard output."""
        return self._sandbox.run(f"ssh {name} {shlex.quote(script)}")
