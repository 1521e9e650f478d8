"""The delays of links and syncs. Only lower bounds are checked, which a busy machine cannot break."""

import random
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from benchmarks.measure.delays import delayed

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("cc"), reason="no C compiler is installed")]


def test_link_delays_both_directions_and_keeps_the_bytes(tmp_path: Path) -> None:
    """An echo takes the round trip, and arrives whole before the end of the connection."""
    data = random.Random(1).randbytes(300_000)
    with socket.create_server(("127.0.0.1", 0)) as server, delayed(tmp_path, round_trip_us=200_000) as delays:
        with socket.create_connection(("127.0.0.1", delays.link_to(server.getsockname()[1]))) as client:
            began = time.monotonic()
            client.sendall(data)
            with server.accept()[0] as accepted:
                accepted.sendall(accepted.recv(len(data), socket.MSG_WAITALL))
            assert data == client.recv(len(data) + 1, socket.MSG_WAITALL)
            assert time.monotonic() - began >= 0.2


def test_both_kinds_of_sync_are_delayed(tmp_path: Path) -> None:
    """The process that holds them ends with the command, or else the output would stay open."""
    code = "import os, time; f = open('f', 'w'); t = time.monotonic(); os.fsync(f); os.fdatasync(f); print(time.monotonic() - t)"
    with delayed(tmp_path, sync_us=100_000) as delays:
        assert float(subprocess.check_output([*delays.prefix(), sys.executable, "-c", code], cwd=tmp_path)) >= 0.2
