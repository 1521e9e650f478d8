"""Fuzzes the Redis protocol parser. Its result must not depend on how the bytes are split into reads, and must agree
with hiredis on arrays.
"""

import hiredis

from raftcache.gateway.redis.protocol.parser import ARGUMENT_OVERHEAD_BYTES, RespParser
from raftcache.gateway.redis.protocol.replies import CommandError, encode

RESP_SEEDS = (
    b"\3*2\r\n$3\r\nGET\r\n$10\r\n0123456789\r\n*0\r\n*-1\r\n*1\r\n$0\r\n\r\n",
    b"\0SET \"a\\x41\\n\" 'b\\''\r\n\nGET / HTTP/1.1\r\n",
    b"\0*1\r\n$1xxa\r\n",
    b"\0*200002\r\n",
    b"\0*1\r\n$67108865\r\n",
)


def parsed(data: bytes, read_bytes: int) -> list[list[bytes] | bytes]:
    """Parses `data` in reads of `read_bytes`, and returns the commands, followed by the encoded error if there is
    one.
    """
    parser, found = RespParser(64 << 20), list[list[bytes] | bytes]()
    try:
        for at in range(0, len(data), read_bytes):
            parser.feed(data[at : at + read_bytes])
            while (command := parser.next()) is not None:
                found.append(command)
            assert 0 <= parser.held_bytes() <= (2 + ARGUMENT_OVERHEAD_BYTES) * (at + read_bytes)
    except CommandError as error:
        found.append(encode(error, 2))
        assert 1 == found[-1].count(b"\r") == found[-1].count(b"\n"), "an error of two lines is two replies"
    return found


def run_resp(data: bytes) -> None:
    """Checks the parser on one input, whose first byte sets the size of the reads."""
    read_bytes, data = 1 + int.from_bytes(data[:1]), data[1:]
    found = parsed(data, len(data) + 1)
    assert found == parsed(data, read_bytes)
    commands = [each for each in found if isinstance(each, list)]
    if commands and commands[0] and data.startswith(b"*"):
        reader = hiredis.Reader()
        reader.feed(data)
        assert reader.gets() == commands[0]
    commands = [*filter(None, commands), [data]]
    assert commands == parsed(b"".join(hiredis.pack_command(tuple(each)) for each in commands), read_bytes)
