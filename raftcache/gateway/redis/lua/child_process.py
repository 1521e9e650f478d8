"""The node's handle on the process that runs Lua scripts. It is not compiled, because its cleanup needs a weak
reference, which compiled classes do not allow.
"""

import os
import select
import subprocess
import sys
import weakref
from importlib.util import find_spec
from io import FileIO
from pathlib import Path
from struct import Struct

from raftcache.errors import InvalidRequest
from raftcache.gateway.redis.execution.limits import check_reply_bytes
from raftcache.gateway.redis.protocol.packing import pack, unpack

_LENGTH = Struct("<I")


class LuaProcess:
    """Starts the child process, and exchanges messages with it over two pipes. The process exits when they close.

    A socket would cost more: reading from one also wakes a peer that waits for the response.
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
        ours, theirs = os.pipe()
        self._output = FileIO(ours)
        with FileIO(theirs, "w"):
            self._process = subprocess.Popen(
                [*command, str(theirs)],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                pass_fds=[theirs],
                env=environment,
                start_new_session=True,
            )
        self._end = weakref.finalize(self, _kill, self._process, self._output)
        assert self._process.stdin is not None
        self._input = self._process.stdin.fileno()
        os.set_blocking(self._input, False)
        self._readable, self._writable = select.poll(), select.poll()
        self._readable.register(ours, select.POLLIN)
        self._writable.register(self._input, select.POLLOUT)
        self._unsent: bytes | memoryview = b""
        self._chunk = memoryview(bytearray(1 << 16))
        self._received = bytearray()

    def send(self, message: list[bytes]) -> None:
        """Begins to write a message for which the process waits. `receive` writes the rest. Raises: `OSError`."""
        self._write(pack(message))

    def _write(self, data: bytes | memoryview) -> None:
        size = os.write(self._input, data)
        self._unsent = memoryview(data)[size:] if size < len(data) else b""

    def receive(self) -> list[bytes] | None:
        """Returns the process's next message, or None if that is not complete after about a millisecond.

        Raises: `OSError` if the process has ended; `BatchTooLarge` for a message above `message_bytes_max`.
        """
        if self._unsent:
            if self._writable.poll(1):
                self._write(self._unsent)
            return None
        message = self._take_message() if self._received else None
        if message is None and self._readable.poll(1):
            if not (size := self._output.readinto(self._chunk)):
                raise BrokenPipeError
            if not self._received and _LENGTH.unpack_from(self._chunk)[0] == size - 4 <= self._message_bytes_max:
                return unpack(self._chunk[4:size].tobytes())  # Most reads bring exactly one message.
            self._received += self._chunk[:size]
            return self._take_message()
        return message

    def _take_message(self) -> list[bytes] | None:
        size = int.from_bytes(self._received[:4], "little")
        check_reply_bytes(size, self._message_bytes_max)
        if len(self._received) < 4 + size:
            return None
        data = bytes(memoryview(self._received)[4 : 4 + size])
        del self._received[: 4 + size]
        return unpack(data)

    def end(self) -> int:
        """Kills the process unless it has already exited, and returns its exit status."""
        self._end()
        return self._process.wait()


def _kill(child: "subprocess.Popen[bytes]", output: FileIO) -> None:
    with child, output:
        child.kill()
