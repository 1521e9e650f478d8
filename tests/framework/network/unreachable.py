"""A port on which connection attempts hang."""

import contextlib
import socket


def silent_port(held: contextlib.ExitStack) -> int:
    """Returns a port on 127.0.0.1 to which connections neither succeed nor fail, because its listener's queue is full.
    `held` owns the sockets.
    """
    listener = held.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
    for _ in range(4):
        waiting = held.enter_context(socket.socket())
        waiting.setblocking(False)
        waiting.connect_ex(listener.getsockname())
    port: int = listener.getsockname()[1]
    return port
