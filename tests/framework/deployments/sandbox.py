"""Linux namespaces that keep a test's daemons, mounts and networks apart from the machine.

A sandbox has no route to the outside. It sees the machine's files, but has its own `/run`, `/etc/hosts` and
`/etc/resolv.conf`. Its first process ends when the test's process does, however that ends. The kernel then kills all
other processes in the sandbox, and removes its mounts and network devices.
"""

import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.framework.deploy_tools import BIN, TOP
from tests.framework.processes.cluster import wait_until

CACHE = TOP / "build" / "deploy"
"""The folder that keeps programs, downloads and image layers from one run to the next."""
PATH = f"{BIN}:{CACHE}/tools/bin:{os.environ['PATH']}"
ADDRESS = "192.0.2.1"
"""The sandbox's own address, at which its containers reach the servers of a test (RFC 5737)."""
WAIT_SECONDS = 900
"""The time after which a command or a wait counts as hung."""

NAMESPACES = ("--net", "--mount", "--pid", "--uts", "--ipc")
CGROUPS = Path("/sys/fs/cgroup")
FIRST_PROCESS = f"""
mount --bind hosts /etc/hosts
mount --bind resolv.conf /etc/resolv.conf
mount -t tmpfs -o mode=755 none /run
# Only a new sysfs shows this namespace's network devices. It would hide the control groups.
mkdir /run/cgroup
mount --rbind {CGROUPS} /run/cgroup
# The old one must go, because runc takes the first mount of a control group that it finds, even a hidden one.
umount --lazy /sys
mount -t sysfs none /sys
mount --move /run/cgroup {CGROUPS}
ip link set lo up
ip address add {ADDRESS}/32 dev lo
echo ready
exec cat
"""


def require(*programs: str) -> None:
    """Fails the test if one of the programs is missing. It does not skip, because a skipped test exits like a passed one."""
    if missing := [name for name in programs if not shutil.which(name, path=PATH)]:
        pytest.fail(f"NOT TESTED: {', '.join(missing)} not found; `make test-deploy` installs them", pytrace=False)


class Sandbox:
    """Runs Bash scripts in network, mount and process namespaces that `open_sandbox` has created."""

    def __init__(self, directory: Path, first_pid: int) -> None:
        self.directory = directory
        """The working directory of all scripts. Its files `hosts` and `resolv.conf` appear in the sandbox's `/etc`."""
        self.environment = {"PATH": PATH, "HOME": str(directory), "PYTHONPATH": str(TOP), "LANG": "C.UTF-8"}
        """The variables of all scripts. A test may add to them."""
        self.cgroup = f"raftcache-test-{secrets.token_hex(4)}"
        """The name for a control group that holds the sandbox's containers. It is removed with the sandbox."""
        self.started: list[subprocess.Popen[bytes]] = []
        """The processes that `start` has created."""
        self._first_pid = first_pid

    def attempt(self, script: str, *, seconds: float = WAIT_SECONDS) -> subprocess.CompletedProcess[str]:
        """Runs a script until its end or its first failed command, and returns its exit code and output."""
        return subprocess.run(
            self._command(script),
            env=self.environment,
            input="",
            capture_output=True,
            text=True,
            timeout=seconds,
            check=False,
        )

    def run(self, script: str, *, seconds: float = WAIT_SECONDS) -> str:
        """Runs a script, asserts that all its commands succeed, and returns its standard output."""
        done = self.attempt(script, seconds=seconds)
        assert 0 == done.returncode, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def wait_for(self, script: str) -> None:
        """Repeats a script until it succeeds. After `WAIT_SECONDS` it fails the test with the script's output."""
        try:
            wait_until(lambda: self.attempt(script).returncode == 0, script, WAIT_SECONDS, poll_seconds=2)
        except TimeoutError:
            self.run(script)

    def start(self, name: str, script: str) -> subprocess.Popen[bytes]:
        """Starts a script in the background, with its output in the file `NAME.log` and a pipe as its input."""
        with (self.directory / f"{name}.log").open("a") as log:
            process = subprocess.Popen(
                self._command(script), env=self.environment, stdin=subprocess.PIPE, stdout=log, stderr=log
            )
        self.started.append(process)
        return process

    def shell(self) -> int:
        """Runs Bash on this process's own input and output, and returns its exit code."""
        environment = self.environment | {"TERM": os.environ.get("TERM", "dumb")}
        return subprocess.call(self._command("exec bash"), env=environment)

    def hide_cgroup_v1(self) -> None:
        """Shows only version 2 of control groups in the sandbox, so that containers start alike on every machine."""
        self.run(f"[ ! -d {CGROUPS}/unified ] || mount --bind {CGROUPS}/unified {CGROUPS}")

    def _command(self, script: str) -> list[str]:
        enter = ["nsenter", f"--target={self._first_pid}", *NAMESPACES, "--wd"]
        return [*enter, "bash", "-euo", "pipefail", "-c", script]


@contextmanager
def open_sandbox(directory: Path) -> Iterator[Sandbox]:
    """Creates a sandbox that works in `directory`, and kills all its processes at the end."""
    require("unshare", "nsenter", "tini", "ip")
    (directory / "hosts").write_text("127.0.0.1 localhost\n")
    (directory / "resolv.conf").write_text(f"nameserver {ADDRESS}\n")
    command = ["unshare", *NAMESPACES, "--kill-child", "--mount-proc", "tini", "--", "sh", "-ec", FIRST_PROCESS]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, cwd=directory, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True
    ) as unshare:
        if (line := unshare.stdout.readline()) != "ready\n":
            pytest.fail(f"NOT TESTED: this machine or user cannot create namespaces: {line}", pytrace=False)
        sandbox = Sandbox(directory, int(subprocess.check_output(["pgrep", "--parent", str(unshare.pid)])))
        try:
            yield sandbox
        finally:
            for process in (unshare, *sandbox.started):
                process.stdin.close()
                process.wait()
            _remove_cgroup(sandbox.cgroup)


def _remove_cgroup(name: str) -> None:
    for top in [Path(parent, name) for parent, groups, _ in os.walk(CGROUPS) if name in groups]:
        for folder, _, _ in os.walk(top, topdown=False):
            with suppress(FileNotFoundError):
                os.rmdir(folder)
