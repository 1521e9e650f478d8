"""The program of `raftcache lock` and its children never run on without the lock, with or without a terminal."""

import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from raftcache import Client
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.pids import identity_of
from tests.framework.processes.cluster import Cluster, wait_until

pytestmark = pytest.mark.slow

STUBBORN = """
    (setsid sh -c 'trap "" TERM; echo $$; exec sleep 200' &)
    timeout 200 sh -c 'echo $$; exec sleep 200'
    echo finished
"""
"""A script with two children outside its process group. One has lost its parent and ignores SIGTERM."""
INTERACTIVE = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
print(1, flush=True)
print(int(signal.sigwait([signal.SIGINT])), flush=True)
signal.signal(signal.SIGINT, signal.SIG_DFL)
signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
print(open("/dev/tty").readline(), end="", flush=True)
input()
"""


class Locked:
    """A running `raftcache lock`, as the leader of a session that may have a terminal."""

    def __init__(self, stack: ExitStack, endpoints: str, script: str, *, terminal: bool) -> None:
        self.name = uuid.uuid4().hex
        self.keyboard, stdin = os.openpty() if terminal else reversed(os.pipe())
        stack.callback(os.close, self.keyboard)
        words = ["env", "--default-signal", "setsid", *(["--ctty"] if terminal else []), sys.executable]
        words += ["-m", "raftcache.cli", "lock", self.name, "--timeout", "60s", "--endpoints", endpoints]
        self.process = subprocess.Popen([*words, "--", "sh", "-c", script], stdin=stdin, stdout=subprocess.PIPE)
        os.close(stdin)
        stack.enter_context(self.process)
        stack.callback(self.process.kill)

    def read_numbers(self, count: int) -> list[int]:
        return [int(self.process.stdout.readline()) for _ in range(count)]


@pytest.fixture(params=["pipe", "terminal"])
def start(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[Callable[[str], Locked]]:
    with ExitStack() as stack:
        yield lambda script: Locked(stack, cluster.endpoints, script, terminal=request.param == "terminal")


@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_all_descendants_end_with_a_killed_command(
    start: Callable[[str], Locked], kill: Callable[[int, int], None]
) -> None:
    """This holds also if the command's whole process group is killed."""
    locked = start(STUBBORN)
    pids = locked.read_numbers(2)
    kill(locked.process.pid, signal.SIGKILL)
    wait_until(lambda: not any(map(identity_of, pids)), "the end of the script's children")


def test_all_descendants_end_with_a_killed_supervisor(start: Callable[[str], Locked]) -> None:
    """The command ends them before it releases the lock."""
    locked = start(f"echo $PPID; {STUBBORN}")
    supervisor, *pids = locked.read_numbers(3)
    os.kill(supervisor, signal.SIGKILL)
    assert (ExitCode.UNKNOWN, [None, None]) == (locked.process.wait(), list(map(identity_of, pids)))


def test_all_descendants_end_with_a_lost_lock(start: Callable[[str], Locked], client: Client) -> None:
    """They are gone when the command exits."""
    locked = start(STUBBORN)
    pids = locked.read_numbers(2)
    client.revoke_lease(client.lock_holder(locked.name).lease)
    assert (ExitCode.UNKNOWN, [None, None]) == (locked.process.wait(), list(map(identity_of, pids)))


def test_the_step_of_a_terminated_script_cleans_up_under_the_lock(
    start: Callable[[str], Locked], client: Client
) -> None:
    """The shell dies of SIGTERM at once, but the lock is released only after its child has exited."""
    locked = start("""sh -c 'trap "echo 2; head -n 1; exit" TERM; sleep 200 & echo 1; wait'; echo finished""")
    assert [1] == locked.read_numbers(1)
    locked.process.terminate()
    assert [2] == locked.read_numbers(1)
    assert client.lock_holder(locked.name) is not None
    os.write(locked.keyboard, b"3\n")
    assert ([3], 128 + signal.SIGTERM) == (locked.read_numbers(1), locked.process.wait())


def test_a_daemon_outlives_a_program_that_exits_by_itself(start: Callable[[str], Locked]) -> None:
    """A script may start a service under the lock."""
    locked = start("setsid sh -c 'echo $$; exec sleep 200' & read code; exit $code")
    (daemon,) = locked.read_numbers(1)
    os.write(locked.keyboard, b"42\n")
    assert 42 == locked.process.wait()
    assert identity_of(daemon) is not None
    os.kill(daemon, signal.SIGKILL)


def test_an_interactive_program_gets_its_input_and_ctrl_c(cluster: Cluster) -> None:
    """It survives a Ctrl-C that it handles, and ends with the next one."""
    with ExitStack() as stack:
        locked = Locked(stack, cluster.endpoints, f"exec {sys.executable} -c '{INTERACTIVE}'", terminal=True)
        for expected, typed in ((1, b"\x03"), (2, b"3\n"), (3, b"\x03")):
            assert [expected] == locked.read_numbers(1)
            os.write(locked.keyboard, typed)
        assert 128 + signal.SIGINT == locked.process.wait()
