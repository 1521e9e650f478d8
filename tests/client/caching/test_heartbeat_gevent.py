"""The start and the end of the heartbeat thread in a gevent program."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

START_A_HEARTBEAT = """
from raftcache import Client
from raftcache.client.caching import heartbeat
client = Client("127.0.0.1:1")
claim = heartbeat.ClaimHeartbeat(client._driver.core, None)
claim.start(60)
"""
RECORD_IMPORT_LOCKS_OF_OTHER_THREADS = """
from importlib import _bootstrap
thread_id = monkey.get_original("_thread", "get_ident")
main_thread, get_module_lock, locked = thread_id(), _bootstrap._get_module_lock, []
def record(name):
    if thread_id() != main_thread:
        locked.append(name)
    return get_module_lock(name)
_bootstrap._get_module_lock = record
"""
WAIT_FOR_THE_THREAD_WITHOUT_GEVENT = """
claim.stop()
while heartbeat._GEVENT_THREADS:
    monkey.get_original("time", "sleep")(0.01)
"""


def output_under_gevent(*parts: str) -> str:
    program = "\n".join(["from gevent import monkey; monkey.patch_all()", "import atexit", *parts])
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert 0 == done.returncode, done.stderr
    return done.stdout


def test_the_thread_takes_no_import_lock_to_create_its_hub() -> None:
    """Waiting for an import lock needs a hub, so two threads that import while they create theirs can deadlock."""
    assert "[]\n" == output_under_gevent(
        RECORD_IMPORT_LOCKS_OF_OTHER_THREADS, START_A_HEARTBEAT, WAIT_FOR_THE_THREAD_WITHOUT_GEVENT, "print(locked)"
    )


def test_the_thread_ends_before_the_interpreter() -> None:
    """A thread that still switches greenlets during finalization can crash the process."""
    assert "0\n" == output_under_gevent("atexit.register(lambda: print(len(heartbeat._THREADS)))", START_A_HEARTBEAT)
