"""The private Unix socket through which a supervisor asks one of its nodes for /readyz and /metrics.

A supervisor knows no users, so it passes each caller's credentials on, and the nodes decide. Over a node's admin port
every caller would seem to come from loopback without a certificate: one who guesses passwords would delay all others,
and the audit log would name the wrong address. On this socket the node believes what the supervisor says of the caller.

The supervisor creates the socket and the node inherits it, so no other process can pose as the node. Its name is in
Linux's abstract namespace, where any process may connect, so the node checks the account at the other end.
"""

import os
import socket
import struct

NODE_DESCRIPTOR = 3
"""The file descriptor under which a supervised node inherits its listening socket."""
CALLER_HEADER = "Raftcache-Caller"
"""The request header in which a supervisor describes its caller, as JSON: `[address, [certificate name, ...]]`."""
ACCESS_HEADER = "Raftcache-Access"
"""Tells the supervisor whether the caller may monitor: `granted`, `denied`, or `off` without access control."""

_PEER_CREDENTIALS = struct.Struct("iII")
"""The layout of SO_PEERCRED: process id, user id and group id."""


def new_node_socket() -> socket.socket:
    """Returns a listening Unix socket with an unused name, for one node's process to inherit. Raises: `OSError`."""
    listening = socket.socket(socket.AF_UNIX)
    try:
        listening.bind("")
        listening.listen()
    except OSError:
        listening.close()
        raise
    return listening


def inherited_socket() -> socket.socket:
    """Returns a new handle of the listening socket that this node's process has inherited from its supervisor."""
    os.set_inheritable(NODE_DESCRIPTOR, False)
    return socket.socket(fileno=os.dup(NODE_DESCRIPTOR))


def is_from_own_account(connection: socket.socket) -> bool:
    """Returns whether the other end of a Unix socket runs under the same operating-system user as this process."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    user_id: int = _PEER_CREDENTIALS.unpack(credentials)[1]
    return user_id == os.geteuid()
