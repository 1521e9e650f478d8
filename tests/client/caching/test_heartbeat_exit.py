"""The end of the heartbeat thread when a gevent program exits."""

import subprocess
import sys

import pytest

PROGRAM = """
from gevent import monkey; monkey.patch_all()
import atexit
atexit.register(lambda: print(len(heartbeat._THREADS)))
from raftcache import Client
from raftcache.client.caching import heartbeat
client = Client("127.0.0.1:1")
heartbeat.ClaimHeartbeat(client._driver.core, None).start(60)
"""


@pytest.mark.slow
def test_the_thread_ends_before_the_interpreter() -> None:
    """A thread that still switches greenlets during finalization can crash the process."""
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=False)
    assert (0, "0\n") == (done.returncode, done.stdout), done.stderr
