"""Parses the bytes of a Redis connection into commands, each a list of arguments.

A size is checked as soon as it is announced, and memory is allocated only for bytes that have arrived. hiredis does
neither, because it is made for the replies of a trusted server. With the guards that it would need, it is also slower
than this code when compiled.
"""

import re
from collections import deque
from typing import Final

from raftcache.redis.protocol.replies import CommandError, text
from raftcache.statemachine.indexes.packed_keys import untracked

LINE_BYTES_MAX: Final = 64 << 10
"""The maximum length of an inline command or any other line, as in Redis."""
ARGUMENT_BYTES_MAX: Final = 20 << 20
"""The maximum size of one argument, which is copied in one step. Exceeding it closes the connection. It is set above
the limit on values, so that a slightly oversized value only gets an error reply.
"""
UNAUTHENTICATED_ARGUMENTS_MAX: Final = 10
"""The maximum number of arguments of one command before the client has signed in, as in Redis."""
UNAUTHENTICATED_BYTES_MAX: Final = 16 << 10
"""The maximum size of one argument or line before the client has signed in, as in Redis."""
STEP_ARGUMENTS: Final = 1024
"""After this many arguments of one command, `RespParser.next` returns, so that its caller can check the time budget."""
STEP_BYTES: Final = 1 << 20
"""After this many bytes of one command, `RespParser.next` returns, so that its caller can check the time budget."""
ARGUMENT_OVERHEAD_BYTES: Final = 48
"""The memory that a `bytes` object in a list takes in addition to its contents."""

WRONG_PORT: Final = "this is raftcache's Redis port; gRPC is at listen.client, HTTP at listen.admin"

_ARRAY: Final = 0x2A  # *
_BULK: Final = 0x24  # $
_INCOMPLETE: Final = -1
_NEGATIVE: Final = re.compile(rb"\*-[1-9]\d{0,17}\r")
_WORD: Final = re.compile(rb"""(?s)([^\s"']*)(?:"((?:\\.|[^"\\])*)"|'((?:\\'|(?!\\')[^'])*)')?(?:\s+|\Z)""")
_ESCAPE: Final = re.compile(rb"(?s)\\(x[0-9a-fA-F]{2}|.)")
_ESCAPED: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}
_LENGTH: Final = re.compile(rb".(0|[1-9]\d{0,17})\r")
_HTTP: Final = re.compile(rb"(?i)host:|post |(?:GET|PRI|PUT|HEAD|OPTIONS) \S+ HTTP/\d")
"""Matches the lines of an HTTP request, so that the connection ends before the body. A web page could otherwise make a
browser post commands to a loopback port.
"""


class RespParser:
    """An incremental parser for commands in RESP or inline form. `feed` gives it bytes; `next` returns commands."""

    def __init__(self, bytes_max: int) -> None:
        """`bytes_max` is `limits.redis_call_bytes_max`."""
        self._bytes_max = bytes_max
        self.unauthenticated = False
        """Whether the client has yet to sign in, so that only small commands are accepted."""
        self.waiting_bytes = 0
        """The bytes that were fed and that parsing has not reached yet: the total size of `_reads`."""
        self._reads: deque[bytes] = deque()
        self._buffer = b""
        self._at = 0
        self._arguments: list[bytes] = []
        """The arguments of the current command so far. They take `_size` bytes. `_missing` counts those still to come.
        """
        self._missing = 0
        self._size = 0
        self._length = _INCOMPLETE
        """The announced length of the next argument, or `_INCOMPLETE` until its header has arrived."""
        self._returned: list[list[bytes]] = []
        """The commands that were put back, with the next one last. They take `_returned_bytes`."""
        self._returned_bytes = 0
        self._error: CommandError | None = None
        """The error that was put back, which follows `_returned`."""

    def feed(self, data: bytes) -> None:
        """Appends the bytes of one read from the socket. `data` must not be empty."""
        self._reads.append(data)
        self.waiting_bytes += len(data)

    def has_input(self) -> bool:
        """Returns whether a command was put back, or bytes have arrived that parsing has not reached yet."""
        return self._at < len(self._buffer) or self.waiting_bytes > 0 or self.has_returned_commands()

    def put_back(self, arguments: list[bytes]) -> None:
        """Makes `next` return a command again, before any that was put back earlier."""
        self._returned.append(arguments)
        self._returned_bytes += arguments_memory(arguments)

    def put_back_error(self, error: CommandError) -> None:
        """Makes `next` raise an error again, once it has returned all commands that are put back."""
        self._error = error

    def has_returned_commands(self) -> bool:
        return len(self._returned) > 0

    def held_bytes(self) -> int:
        """Returns the memory of the input that has arrived and has not been returned as a command yet."""
        unparsed = self.waiting_bytes + ARGUMENT_OVERHEAD_BYTES * len(self._reads) + len(self._buffer)
        return unparsed + self._size + self._returned_bytes

    def next(self) -> list[bytes] | None:
        """Returns the next command, or None if more bytes must arrive first.

        An empty list means "call again": the command was empty, or the parser has paused within a long command.

        Raises: `CommandError`, after which the connection must end.
        """
        if self._returned:
            self._returned_bytes -= arguments_memory(self._returned[-1])
            return self._returned.pop()
        if self._error is not None:
            raise self._error
        if not self._missing:
            if self._at == len(self._buffer):
                self._buffer, self._at = b"", 0
                if not self.waiting_bytes:
                    return None
                self._buffer = self._next_read()
            first = self._buffer[self._at]
            if first == 0x16:  # The first byte of a TLS handshake.
                raise _protocol_error("this port has no TLS; set tls.cert to enable it")
            if first != _ARRAY:
                line = self._read_line()
                return None if line is None else _parse_inline(line)
            count_max = self._bytes_max // ARGUMENT_OVERHEAD_BYTES
            count = self._read_length(_ARRAY, UNAUTHENTICATED_ARGUMENTS_MAX if self.unauthenticated else count_max)
            if count == _INCOMPLETE:
                return None
            self._missing = count
            hide_from_collector(self._arguments, count)
        return self._read_arguments()

    def _read_arguments(self) -> list[bytes] | None:
        """Continues to read the current command's arguments. Returns them when they are complete, None if more bytes
        are needed, or [] to pause a long command.
        """
        missing_min, size_max = self._missing - STEP_ARGUMENTS, self._size + STEP_BYTES
        bytes_max = UNAUTHENTICATED_BYTES_MAX if self.unauthenticated else ARGUMENT_BYTES_MAX
        while self._missing:
            if self._missing <= missing_min or self._size > size_max:
                return []
            if self._length == _INCOMPLETE:
                self._length = self._read_length(_BULK, min(bytes_max, self._bytes_max - self._size))
            if self._length == _INCOMPLETE:
                return None
            end = self._at + self._length
            if end + 2 <= len(self._buffer):
                self._arguments.append(self._buffer[self._at : end])
            elif end + 2 <= len(self._buffer) + self.waiting_bytes:
                self._arguments.append(self._take(self._length))
                self._fill(2)
                end = self._at
            else:
                return None
            if not _ends_line(self._buffer, end):
                raise _protocol_error("a bulk string does not have its announced length")
            self._at = end + 2
            self._size += self._length + ARGUMENT_OVERHEAD_BYTES
            self._missing -= 1
            self._length = _INCOMPLETE
        arguments = self._arguments
        self._arguments, self._size = [], 0
        return arguments

    def _read_length(self, type_byte: int, length_max: int) -> int:
        """Reads a header line such as `$5` or `*3`, and returns its number or `_INCOMPLETE`. It allocates nothing in
        the usual case of a complete, valid line.

        Raises: `CommandError` if the line lacks `type_byte`, is malformed, or announces more than `length_max`.
        """
        buffer, at, length = self._buffer, self._at + 1, 0
        last = len(buffer) - 2
        while at < last and length <= length_max:
            digit = buffer[at] - 0x30
            if not 0 <= digit <= 9 or not (digit or length):
                break
            length = 10 * length + digit
            at += 1
        if 0 < length <= length_max and buffer[self._at] == type_byte and _ends_line(buffer, at):
            self._at = at + 2
            return length
        line = self._read_line()
        return (
            _INCOMPLETE
            if line is None
            else _parse_length(line, type_byte, length_max, unauthenticated=self.unauthenticated)
        )

    def _read_line(self) -> bytes | None:
        """Returns the next line without its LF, or None if it is incomplete. Raises: `CommandError` if too long."""
        bytes_max = UNAUTHENTICATED_BYTES_MAX if self.unauthenticated else LINE_BYTES_MAX
        while (end := self._buffer.find(b"\n", self._at, self._at + bytes_max)) < 0:
            size = len(self._buffer) - self._at
            if size >= bytes_max:
                raise _protocol_error("too big inline request")
            if not self._fill(size + 1):
                return None
        line = self._buffer[self._at : end]
        self._at = end + 1
        return line

    def _take(self, size: int) -> bytes:
        """Takes the next `size` bytes, which must have arrived. They are copied once, however many reads they span."""
        parts: list[bytes] = []
        while True:
            # Compiled code copies a slice even if it is the whole buffer.
            whole = not self._at and len(self._buffer) <= size
            parts.append(self._buffer if whole else self._buffer[self._at : self._at + size])
            self._at += len(parts[-1])
            size -= len(parts[-1])
            if not size:
                return b"".join(parts)
            self._buffer, self._at = self._next_read(), 0

    def _fill(self, size: int) -> bool:
        """Fills the buffer to at least `size` unread bytes. Returns False if that many have not arrived yet."""
        lacking = size - (len(self._buffer) - self._at)
        if lacking > self.waiting_bytes:
            return False
        if lacking > 0:
            parts = [self._buffer[self._at :]]
            while lacking > 0:
                parts.append(self._next_read())
                lacking -= len(parts[-1])
            self._buffer, self._at = b"".join(parts), 0
        return True

    def _next_read(self) -> bytes:
        """Removes and returns the oldest of `_reads`, which must not be empty."""
        data = self._reads.popleft()
        self.waiting_bytes -= len(data)
        return data


def hide_from_collector(arguments: list[bytes], count: int) -> list[bytes]:
    """Returns `arguments`, untracked if its final `count` is large. The collector takes 50 ms to visit a million."""
    return untracked(arguments) if count > STEP_ARGUMENTS else arguments


def arguments_memory(arguments: list[bytes]) -> int:
    """Estimates the memory of `arguments` without their list, so that the sizes of several lists add up."""
    size = 0
    for argument in arguments:
        size += len(argument) + ARGUMENT_OVERHEAD_BYTES
    return size


def _ends_line(buffer: bytes, at: int) -> bool:
    """Returns whether `buffer` has CRLF at offset `at`."""
    return buffer[at] == 0x0D and buffer[at + 1] == 0x0A


def _parse_length(line: bytes, type_byte: int, length_max: int, *, unauthenticated: bool) -> int:
    """Returns the number in a header line. An array of negative length counts as empty. Raises: `CommandError` if the
    line is malformed or the number exceeds `length_max`.
    """
    if type_byte == _BULK and not line.startswith(b"$"):
        raise _protocol_error(f"expected '$', got '{text(line[:1])}'")
    if _NEGATIVE.fullmatch(line):
        return 0
    what = "bulk" if type_byte == _BULK else "multibulk"
    if not _LENGTH.fullmatch(line):
        raise _protocol_error(f"invalid {what} length")
    length = int(line[1:])
    if length > length_max and unauthenticated:
        raise _protocol_error(f"unauthenticated {what} length")
    if length > length_max:
        setting = "limits.value_bytes_max" if length_max == ARGUMENT_BYTES_MAX else "limits.redis_call_bytes_max"
        raise _protocol_error(f"invalid {what} length (beyond {setting})")
    return length


def _parse_inline(line: bytes) -> list[bytes]:
    """Splits an inline command as Redis does. Raises: `CommandError` for unbalanced quotes or an HTTP request."""
    if _HTTP.match(line):
        raise _protocol_error(WRONG_PORT)
    line, at = line.strip(), 0
    words: list[bytes] = []
    while at < len(line):
        word = _WORD.match(line, at)
        if word is None:
            raise _protocol_error("unbalanced quotes in request")
        bare, double, single = word.groups(b"")
        words.append(bare + _ESCAPE.sub(_unescape, double) + single.replace(b"\\'", b"'"))
        at = word.end()
    return words


def _unescape(escape: re.Match[bytes]) -> bytes:
    """Returns the byte that a backslash escape in an inline command stands for."""
    code = escape[1]
    return bytes([int(code[1:], 16)]) if len(code) > 1 else _ESCAPED.get(code, code)


def _protocol_error(what: str) -> CommandError:
    return CommandError(f"ERR Protocol error: {what}")
