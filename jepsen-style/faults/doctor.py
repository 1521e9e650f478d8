"""Finds out by trying which faults this machine can inject. The others are skipped, and reported as skipped."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from faults.nemeses import NEMESES
from faults.system import namespace
from faults.system.disks import DiskFailed, Loop, Thin
from tests.framework.resources import NotTested, drop_pages


def _root() -> str:
    return "" if os.geteuid() == 0 else "needs root"


def _power_cut() -> str:
    """Tries a power cut on a loop device. Returns why it does not work here, or an empty string."""
    if why := _root():
        return why
    with tempfile.TemporaryDirectory(prefix="raftcache-doctor-") as folder:
        try:
            disk = Loop(Path(folder))
        except DiskFailed as error:
            return str(error)
        try:
            synced, unsynced = disk.path / "synced", disk.path / "unsynced"
            with synced.open("wb", buffering=0) as file:
                file.write(b"x" * 100)
                os.fsync(file.fileno())
            unsynced.write_bytes(b"x" * 100)
            disk.shut_down()
            disk.remount()
            if not synced.exists() or synced.stat().st_size != 100:
                return "a synced file did not survive the cut"
            if unsynced.exists() and unsynced.stat().st_size == 100:
                return "a file that was not synced survived the cut"
        except (DiskFailed, OSError) as error:
            return str(error)
        finally:
            disk.close()
    return ""


def _thin_disk() -> str:
    """Tries to make a sync fail on a device without free blocks. Returns why it does not work here, or an empty
    string.
    """
    if why := _root():
        return why
    with tempfile.TemporaryDirectory(prefix="raftcache-doctor-") as folder:
        try:
            disk = Thin(Path(folder))
        except DiskFailed as error:
            return str(error)
        try:
            disk.starve()
            with (disk.path / "file").open("wb", buffering=0) as file:
                file.write(b"x" * (4 << 20))
                try:
                    os.fsync(file.fileno())
                except OSError:
                    return ""
            return "a sync on a starved device succeeded"
        except (DiskFailed, OSError) as error:
            return str(error)
        finally:
            disk.close()


def _packet_filter() -> str:
    if why := _root():
        return why
    if shutil.which("nft") is None:
        return "there is no nft (Debian, Ubuntu: apt install nftables)"
    if not namespace.works():
        return "no network namespace can be made (unshare --net)"
    trial = ["unshare", "--net", "nft", "add", "table", "ip", namespace.TABLE]
    done = subprocess.run(trial, capture_output=True, text=True, check=False)
    return done.stderr.strip().partition("\n")[0] if done.returncode else ""


def _page_out() -> str:
    """Tries to drop another process's pages from the page cache. Returns why it does not work here, or an empty string."""
    program = "import mmap; file = open('data.mdb', 'r+b'); pages = mmap.mmap(file.fileno(), 0); print(); input()"
    with tempfile.TemporaryDirectory(prefix="raftcache-doctor-") as folder:
        Path(folder, "data.mdb").write_bytes(b"x")
        command = [sys.executable, "-uc", program]
        with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            try:
                process.stdout.readline()
                drop_pages(process.pid)
            except (NotTested, OSError) as error:
                return _root() or str(error)
            finally:
                process.kill()
    return ""


CAPABILITIES: dict[str, Callable[[], str]] = {
    "power-cut": _power_cut,
    "thin-disk": _thin_disk,
    "packet-filter": _packet_filter,
    "page-out": _page_out,
}
"""The capabilities that a nemesis may need. Each has a probe that returns why it is missing, or an empty string."""


def missing() -> dict[str, str]:
    """Each capability that this machine lacks, and why."""
    return {name: why for name, find in CAPABILITIES.items() if (why := find())}


def skipped(nodes: int, lacking: dict[str, str]) -> dict[str, str]:
    """Returns the nemeses that cannot run with this many nodes and without the `lacking` capabilities, each with the
    reason.
    """
    found = {}
    for name, nemesis in NEMESES.items():
        why = next((lacking[need] for need in nemesis.needs if need in lacking), "")
        if not why and nodes < nemesis.nodes_min:
            why = f"needs {nemesis.nodes_min} nodes (NODES={nemesis.nodes_min})"
        if why:
            found[name] = why
    return found


def report(nodes: int) -> str:
    """Returns the text of `make jepsen-doctor`: every nemesis, and whether it is available here."""
    not_here = skipped(nodes, missing())
    width = max(len(name) for name in NEMESES)
    lines = [
        f"{name:{width}}  {'skipped: ' + not_here[name] if name in not_here else 'available'}\n{'':{width}}    {nemesis.about}"
        for name, nemesis in NEMESES.items()
    ]
    count = len(NEMESES) - len(not_here)
    return "\n".join([*lines, "", f"{count} of {len(NEMESES)} faults can be done here with {nodes} nodes."])
