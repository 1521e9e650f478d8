"""The node's handle on the process that runs Lua scripts. It is not compiled, because its cleanup needs a weak
reference, which compiled classes do not allow.
"""

import os
import select
import socket
import subprocess
import sys
import weakref
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from raftcache.errors import InvalidRequest
from raftcache.gateway.redis.execution.limits import check_reply_bytes
from raftcache.gateway.redis.protocol.packing import pack, unpack


class LuaProcess:
    """Starts the child process that runs Lua scripts, and exchanges messages with it over a socket. The process exits
    when the socket closes, so it also ends when the node is killed.
    """

    def __init__(self, *, cpu_ms: int, memory_bytes: int, message_bytes_max: int) -> None:
        self._message_bytes_max = message_bytes_max
        lupa = find_spec("lupa")
        if lupa is None or lupa.origin is None:
            raise InvalidRequest("scripts need the package lupa on every node: it comes with the extra `server`")
        program, packages = Path(__file__).with_name("process.py"), Path(lupa.origin).parents[1]
        command = [sys.executable, "-I", "-S", str(program), str(packages), str(cpu_ms), str(memory_bytes)]
        # The rest of the environment may hold secrets.
        environment = {name: value for name, value in os.environ.items() if name == "LD_LIBRARY_PATH"}
        self._socket, theirs = socket.socketpair()
        with theirs:
            self._process = subprocess.Popen(
                command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, env=environment, start_new_session=True
            )
        self._end = weakref.finalize(self, _kill, self._process, self._socket)
        self._socket.setblocking(False)
        self._poll = select.poll()
        self._unsent = memoryview(b"")
        self._received = bytearray()

    def send(self, message: list[bytes]) -> None:
        """Queues a message for the Lua process; later calls of `receive` write it to the socket.

        Call it only after the process has responded to the previous message, because any unsent bytes are replaced.
        """
        self._unsent = memoryview(pack(message))

    def receive(self) -> list[bytes] | None:
        """Writes more of the queued message, and waits about a millisecond for the process. Returns its next message,
        or None if that has not arrived completely.

        Raises: `ConnectionError` if the process has ended; `BatchTooLarge` for a message above `message_bytes_max`.
        """
        try:
            if self._unsent:
                with suppress(BlockingIOError):
                    self._unsent = self._unsent[self._socket.send(self._unsent) :] or memoryview(b"")
            self._poll.register(self._socket, select.POLLOUT if self._unsent else select.POLLIN)
            if not self._poll.poll(1) or self._unsent:
                return None
            data = self._socket.recv(1 << 16)
        except BlockingIOError:
            return None
        if not data:
            raise ConnectionResetError
        self._received.extend(data)
        size = int.from_bytes(self._received[:4], "little")
        check_reply_bytes(size, self._message_bytes_max)
        if len(self._received) < 4 + size:
            return None
        del self._received[:4]
        message, self._received = bytes(self._received), bytearray()
        return unpack(message)

    def end(self) -> int:
        """Kills the process unless it has already exited, and returns its exit status."""
        self._end()
        return self._process.wait()


def _kill(child: "subprocess.Popen[bytes]", connection: socket.socket) -> None:
    child.kill()
    child.wait()
    connection.close()
