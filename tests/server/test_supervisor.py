"""What a supervisor decides; `integration/test_hosts.py` runs it."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftcache.server.supervisor import next_backoff
from tests.framework.processes.ports import free_port

STALLS = """
import asyncio, signal
from raftcache.server import supervisor

async def stall():
    supervisor.STALL_SECONDS = 1
    supervisor.READY_DESCRIPTOR = 1
    supervisor.follow_supervisor(print)
    signal.pause()

asyncio.run(stall())
"""
SUPERVISES = """
import asyncio, os, signal, sys
from raftcache.config.settings import Config, ListenSection, NodeSection
from raftcache.server import supervisor

data_dir, port, prelude, script = sys.argv[1:]
exec(prelude)
config = Config(node=NodeSection(name="h", processes="2", data_dir=data_dir), listen=ListenSection(admin=f"127.0.0.1:{port}"))
host = supervisor.Supervisor(config, ["/bin/sh", "-c", script], lambda _: signal.raise_signal(signal.SIGTERM))
print("clean" if asyncio.run(host.run()) else "failed", end="")
"""
SERVES = "echo >&4; exec cat"


def supervise(data: Path, script: str, *, prelude: str = "") -> subprocess.CompletedProcess[str]:
    """Runs a host whose two nodes are a shell `script`, and stops it when it is ready. Its process first runs `prelude`."""
    command = [sys.executable, "-c", SUPERVISES, str(data), str(free_port()), prelude, script]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)


def test_pauses_double_up_to_a_limit_until_a_node_is_steady() -> None:
    """A node that fails a second after each start is not restarted in a tight loop."""
    assert [0.25, 0.5, 30, 30] == [next_backoff(last, served_seconds=1) for last in (0, 0.25, 16, 30)]
    assert 0.25 == next_backoff(30, served_seconds=60)


@pytest.mark.long
def test_a_stalled_node_is_ended() -> None:
    """A stalled node is killed, because it would keep its share of the host's connections waiting."""
    with subprocess.Popen([sys.executable, "-c", STALLS], stdin=subprocess.PIPE) as node:
        assert -signal.SIGALRM == node.wait()


@pytest.mark.slow
def test_a_node_that_hangs_at_its_start_does_not_hold_the_host_back(tmp_path: Path) -> None:
    """The host reports that it is ready with the other one."""
    done = supervise(tmp_path, f"[ $0 = 2 ] && {SERVES}", prelude="supervisor.STALL_SECONDS = 0.1")
    assert "host_started" in done.stderr


@pytest.mark.slow
def test_a_host_whose_nodes_end_before_they_listen_has_failed(tmp_path: Path) -> None:
    """A host fails if its nodes exit before they listen, whatever their exit code and their output."""
    assert "failed" == supervise(tmp_path, "yes raftcache.ready | head -n 100000").stdout


@pytest.mark.slow
def test_a_node_that_ignores_the_stop_is_killed(tmp_path: Path) -> None:
    """A node that ignores the stop signal is killed, and the host does not report a clean stop."""
    assert "failed" == supervise(tmp_path, f"trap '' TERM; {SERVES}", prelude="supervisor.STOP_SECONDS = 0").stdout


@pytest.mark.slow
def test_all_children_that_have_ended_are_collected_at_one_signal(tmp_path: Path) -> None:
    """Here an unknown child has ended before the nodes. The kernel also merges the signals of children that end together."""
    zombie = "os.waitid(os.P_PID, os.posix_spawn('/bin/sh', ['sh', '-c', ''], {}), os.WEXITED | os.WNOWAIT)"
    assert "clean" == supervise(tmp_path, SERVES, prelude=zombie).stdout
