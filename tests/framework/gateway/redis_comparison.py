"""Sends the same commands to a real Redis and to raftcache, and compares the bytes of the replies."""

import random
import socket
from collections.abc import Mapping, Sequence

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.statemachine.model.collection_records import GARBAGE
from tests.framework.gateway.redis_servers import RedisServers, Words, packed
from tests.framework.statemachine.collections import check_pages

TINY_PAGES = LimitsSection(collection_page_bytes=64)
"""Limits with which the trees of collections split and merge after a few elements."""

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow if seed == 1 else pytest.mark.long) for seed in range(1, 30))]
"""The seeds of the tests that compare random commands."""

UNORDERED = {b"HGETALL": 2, b"HKEYS": 1, b"HVALS": 1, b"SMEMBERS": 1, b"SINTER": 1, b"SUNION": 1, b"SDIFF": 1}
"""The commands whose replies have no defined order, each with the number of adjacent elements that belong together."""


class Comparison:
    """One connection to a real Redis, and one to a single in-process node."""

    def __init__(self, redis: socket.socket, servers: RedisServers | None = None) -> None:
        self._redis = redis
        servers = servers or RedisServers(1, kind="pinned")
        self.wire = servers.connect(servers.nodes[1])
        self.wire.write = self.wire.received.extend

    def replies(self, *commands: Words) -> tuple[bytes, bytes]:
        """Sends a pipeline to both, and returns the replies of Redis and those of raftcache."""
        wire, expected = self.wire, b""
        self._redis.sendall(packed(*commands, "ECHO the-end"))
        while not expected.endswith(b"the-end\r\n"):
            expected += self._redis.recv(1 << 16) or pytest.fail("Redis has gone")
        wire.received.clear()
        wire.send(*commands, "ECHO the-end")
        wire.servers.until(lambda: wire.received.endswith(b"the-end\r\n"))
        return expected, bytes(wire.received)

    def check(self, *commands: Words) -> None:
        """Sends a pipeline to both, and asserts that the replies are equal."""
        expected, actual = self.replies(*commands)
        assert expected == actual, commands

    def check_in_any_order(self, commands: list[list[bytes]], *, multi: bool = False) -> None:
        """Sends a pipeline or a transaction to both, and asserts that the replies are equal but for the order of the
        elements of the `UNORDERED` commands.
        """
        both = []
        for data in self.replies(*(["MULTI", *commands, "EXEC"] if multi else commands)):
            replies = parse_replies(data)[:-1]
            if multi and isinstance(replies[-1], tuple):
                replies = replies[-1][1]
            both.append(
                [
                    _sorted(reply, UNORDERED.get(each[0].upper(), 0))
                    for each, reply in zip(commands, replies, strict=False)
                ]
                + replies[len(commands) :]
            )
        for command, expected, actual in zip(commands, *both, strict=False):
            assert expected == actual, (command, commands)
        assert both[0] == both[1], commands

    def check_random(
        self, forms: Sequence[str], choices: Mapping[str, Sequence[str]], *, seed: int, groups: int
    ) -> None:
        """Compares `groups` random pipelines and transactions, in RESP2 for an even `seed` and otherwise in RESP3, and then
        checks the stored pages. A word of a form that is in `choices` is replaced by one of its values, whose spaces
        separate arguments.
        """
        draw = random.Random(seed)
        self.replies(f"HELLO {2 + seed % 2}")
        for _ in range(groups):
            commands = [
                [part.encode() for word in form.split() for part in draw.choice(choices.get(word, [word])).split(" ")]
                for form in draw.choices(forms, k=draw.choice([1, 1, 10, 20]))
            ]
            self.check_in_any_order(commands, multi=draw.random() < 0.3)
        check_pages_of(self.wire.servers)


def check_pages_of(servers: RedisServers) -> int:
    """Asserts that no replica has lost or leaked a page of a collection, before and after the garbage is deleted. Returns
    the number of pages that are left on the first node.
    """
    machines = [
        replica.machine for node in servers.nodes for replica in node.engine.replicas.values() if replica.machine
    ]
    for machine in machines:
        check_pages(machine)
    servers.until(lambda: servers.nodes.caught_up() and not any(machine.keys_in(GARBAGE) for machine in machines))
    return sum(map(check_pages, machines)) // len(list(servers.nodes))


def parse_replies(data: bytes) -> list[object]:
    """Parses RESP without losing any type. An aggregate becomes its first byte and its elements, and any other reply stays
    its bytes.
    """

    def parse(at: int) -> tuple[object, int]:
        end = data.index(b"\r\n", at) + 2
        kind, line = data[at : at + 1], data[at + 1 : end - 2]
        if kind in b"$=" and line != b"-1":
            end += int(line) + 2
        elif kind in b"*~%" and line != b"-1":
            elements = []
            for _ in range(int(line) * (2 if kind == b"%" else 1)):
                element, end = parse(end)
                elements.append(element)
            return (kind, elements), end
        return data[at:end], end

    replies, at = [], 0
    while at < len(data):
        reply, at = parse(at)
        replies.append(reply)
    return replies


def _sorted(reply: object, group: int) -> object:
    if not group or not isinstance(reply, tuple):
        return reply
    return reply[0], sorted(reply[1][at : at + group] for at in range(0, len(reply[1]), group))
