"""Addresses that lead nowhere."""

import contextlib
import socket


def silent_port(held: contextlib.ExitStack) -> int:
    """Connections to it, on 127.0.0.1, neither come about nor fail: a listener whose queue is full drops what else arrives."""
    listener = held.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
    for _ in range(4):
        waiting = held.enter_context(socket.socket())
        waiting.setblocking(False)
        waiting.connect_ex(listener.getsockname())
    port: int = listener.getsockname()[1]
    return port
