"""Redirects a suite's connections to our port. Python imports this module at its start, so it also reaches the workers
that a test starts.

The tests name their ports in many places. Redirecting the sockets leaves the tests unchanged, and keeps them away from
any real Redis on those ports.
"""

import json
import os
import socket
from pathlib import Path

PLAN = json.loads(Path(os.environ["SUITE_PLAN"]).read_text())
THEIR_PORTS = (6379, 6360, 7379)
_connect = socket.socket.connect


def _redirected(self: socket.socket, address: tuple) -> None:
    _connect(self, (address[0], PLAN["port"]) if address[1] in THEIR_PORTS else address)


socket.socket.connect = _redirected
