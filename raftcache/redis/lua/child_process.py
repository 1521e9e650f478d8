"""The node's handle on the process that runs Lua scripts. It is not compiled, because its cleanup needs a weak
reference, which compiled classes do not allow.
"""

import mmap
import os
import select
import struct
import subprocess
import sys
import weakref
from collections.abc import Generator, Iterator
from contextlib import suppress
from importlib.util import find_spec
from io import BytesIO, FileIO
from pathlib import Path

from raftcache.errors import InvalidRequest
from raftcache.redis.protocol.packing import pack, unpack
from raftcache.redis.protocol.parser import ARGUMENT_OVERHEAD_BYTES
from raftcache.redis.runtime.limits import check_call_bytes
from raftcache.redis.runtime.pausing import AT_ONCE_MAX

PIPE_BYTES = 64 << 10
"""The capacity of a pipe, and so the most bytes of a message that one step handles."""


class LuaProcess:
    """Starts the child process, and exchanges messages with it over two pipes. The process exits when they close.

    A socket would cost more: reading from one also wakes a peer that waits for the response.
    """

    def __init__(self, *, cpu_ms: int, memory_bytes: int, message_bytes_max: int) -> None:
        self.memory_bytes = 0
        """The resident memory of the process, without mapped files, at the last `measure_memory`."""
        self.unmeasured_ns = 0
        """For how long the process has run scripts since then."""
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
        self._writable = select.poll()
        self._writable.register(self._input, select.POLLOUT)
        self._unsent: bytes | memoryview = b""
        self._later_pieces: Iterator[bytes] = iter(())
        self._incoming = _PipeReader(self._output).messages(message_bytes_max)

    def send(self, message: list[bytes]) -> None:
        """Begins to write a message for which the process waits. `receive` writes the rest. Raises: `OSError`."""
        if len(message) <= AT_ONCE_MAX and sum(map(len, message)) <= PIPE_BYTES:
            self._write(pack(message))
        else:
            self._later_pieces = _packed_pieces(message)
            self._write(next(self._later_pieces))

    def _write(self, data: bytes | memoryview) -> None:
        size = os.write(self._input, data)
        self._unsent = memoryview(data)[size:] if size < len(data) else next(self._later_pieces, b"")

    def receive(self) -> list[bytes] | None:
        """Returns the process's next message, or None if that is not complete after about a millisecond.

        Raises: `OSError` if the process has ended; `BatchTooLarge` for a message above `message_bytes_max`.
        """
        if not self._unsent:
            return next(self._incoming)
        if self._writable.poll(1):
            self._write(self._unsent)
        return None

    def measure_memory(self) -> None:
        """Updates `memory_bytes`. If the node is out of file descriptors, the last value stays."""
        with suppress(OSError), FileIO(f"/proc/{self._process.pid}/statm") as file:
            _, resident, mapped, *_ = file.read(256).split()
            self.memory_bytes, self.unmeasured_ns = (int(resident) - int(mapped)) * mmap.PAGESIZE, 0

    def end(self) -> int:
        """Kills the process unless it has already exited, and returns its exit status."""
        self._end()
        return self._process.wait()


def _packed_pieces(parts: list[bytes]) -> Iterator[bytes]:
    """Yields `pack(parts)` in pieces, none of which is empty. It copies no long part."""
    yield struct.pack("<I", len(parts))
    for at in range(0, len(parts), AT_ONCE_MAX):
        some = parts[at : at + AT_ONCE_MAX]
        yield struct.pack(f"<{len(some)}I", *map(len, some))
    for at in range(0, len(parts), AT_ONCE_MAX):
        some = parts[at : at + AT_ONCE_MAX]
        yield from [b"".join(some)] if 0 < sum(map(len, some)) <= PIPE_BYTES else filter(None, some)


class _PipeReader:
    """Reads the messages of the process. Its generators yield None where the caller may pause."""

    def __init__(self, pipe: FileIO) -> None:
        self._pipe = pipe
        self._readable = select.poll()
        self._readable.register(pipe, select.POLLIN)
        self._buffer = memoryview(bytearray(PIPE_BYTES))
        self._unread = BytesIO()

    def messages(self, bytes_max: int) -> Iterator[list[bytes] | None]:
        """Yields each message as soon as it is complete."""
        while True:
            size = int.from_bytes((yield from self._read(4)), "little")
            if size <= PIPE_BYTES // 16:
                yield unpack((yield from self._read(size)))
            else:
                yield (yield from self._read_parts(size, bytes_max))

    def _read_parts(self, size: int, bytes_max: int) -> Generator[None, None, list[bytes]]:
        """Does in steps what `unpack` does with the next `size` bytes."""
        count = int.from_bytes((yield from self._read(4)), "little")
        check_call_bytes("passes on", size + ARGUMENT_OVERHEAD_BYTES * count, bytes_max)
        parts, left = [], size - 4 - 4 * count
        for (length,) in struct.iter_unpack("<I", (yield from self._read(4 * count))):
            if (left := left - length) < 0:
                raise ValueError(f"a message of the Lua process has more than its {size} bytes")
            parts.append((yield from self._read(length)))
            if not len(parts) % AT_ONCE_MAX:
                yield None
        return parts

    def _read(self, size: int) -> Generator[None, None, bytes]:
        data = self._unread.read(size)
        if len(data) == size:
            return data
        whole = BytesIO()
        whole.write(data)
        while True:
            if self._readable.poll(1):
                self._unread = BytesIO(self._buffer[: self._pipe.readinto(self._buffer)])
                if not whole.write(self._unread.read(size - whole.tell())):
                    raise BrokenPipeError
                if whole.tell() == size:
                    return whole.getvalue()
            yield None


def _kill(child: "subprocess.Popen[bytes]", output: FileIO) -> None:
    with child, output:
        child.kill()
