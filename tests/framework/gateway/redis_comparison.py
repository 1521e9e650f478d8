"""Sends the same commands to a real Redis and to raftcache, and compares the bytes of the replies and the side effects."""

import random
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress

import hiredis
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
        separate arguments. After each group it also compares the `SideEffects`.
        """
        draw = random.Random(seed)
        self.replies(f"HELLO {2 + seed % 2}")
        with closing(SideEffects(self, self._redis.getpeername())) as effects:
            for _ in range(groups):
                commands = [
                    [
                        part.encode()
                        for word in form.split()
                        for part in draw.choice(choices.get(word, [word])).split(" ")
                    ]
                    for form in draw.choices(forms, k=draw.choice([1, 1, 10, 20]))
                ]
                self.check_in_any_order(commands, multi=draw.random() < 0.3)
                effects.check(commands)
        check_pages_of(self.wire.servers)


class SideEffects:
    """Compares keyspace events, invalidations and expiry times, through a further client of each server.

    The event `expired` is left out, because its time varies. raftcache may send more invalidations than Redis.
    """

    def __init__(self, comparison: Comparison, address: tuple[str, int]) -> None:
        self._comparison = comparison
        self._servers = comparison.wire.servers
        self._redis, self._reader = socket.create_connection(address), hiredis.Reader()
        self._wire = self._servers.connect(self._servers.nodes[1])
        self._begun_ns = self._both_clocks_ns()
        setup = "HELLO 3", "CONFIG SET notify-keyspace-events KAn", "PSUBSCRIBE *", "CLIENT TRACKING ON BCAST"
        self._from_redis(*setup)
        self._wire.pipeline(*setup)

    def close(self) -> None:
        self._redis.close()
        self._wire.close()

    def check(self, commands: object) -> None:
        """Asserts that the commands since the last check had the same side effects."""
        pushes = self._from_redis() + self._from_redis()  # Redis sends invalidations behind its replies.
        events, changed = self._events_in(pushes), _invalidated_in(pushes)
        changed -= {each[2].partition(b":")[2] for each in pushes if each[-1] == b"expired"}
        ours = self._wire.unread
        with suppress(AssertionError):  # The assertions below say what is missing.
            self._servers.until(lambda: len(self._events_in(ours)) >= len(events) and changed <= _invalidated_in(ours))
        assert events == self._events_in(ours), commands
        assert set() == changed - _invalidated_in(ours), commands
        keys = sorted(changed | _invalidated_in(ours))
        ours.clear()
        if keys:
            self._check_expiry_times(keys, commands)

    def _events_in(self, pushes: list) -> list[tuple[bytes, bytes]]:
        events = [(each[2], each[3]) for each in pushes if each[0] == b"pmessage" and each[3] != b"expired"]
        is_ordered = self._servers.settings.database_kind == "pinned" and self._servers.limits.step_records > 100
        return events if is_ordered else sorted(events, key=lambda event: event[0])

    def _check_expiry_times(self, keys: list[bytes], commands: object) -> None:
        """A Unix time must come back exactly. A duration may differ by the time that has passed on both clocks."""
        asked = [[name, key] for key in keys for name in (b"PEXPIRETIME", b"PTTL")]
        theirs, ours = (
            [int(each[1:]) for each in parse_replies(data)[:-1]] for data in self._comparison.replies(*asked)
        )
        passed_ms = (self._both_clocks_ns() - self._begun_ns) // 10**6 + 2
        for at, key in enumerate(keys):
            expected, actual = theirs[2 * at : 2 * at + 2], ours[2 * at : 2 * at + 2]
            is_near = min(expected + actual) > 0 and abs(expected[1] - actual[1]) <= passed_ms
            assert expected[0] == actual[0] or is_near, (key, expected, actual, commands)

    def _both_clocks_ns(self) -> int:
        return time.monotonic_ns() + self._servers.nodes[1].clock.monotonic_ns()

    def _from_redis(self, *commands: Words) -> list:
        """Sends the commands to Redis, and returns all that it has sent since the last call."""
        self._redis.sendall(packed(*commands, "ECHO the-end"))
        received = []
        while (reply := self._reader.gets()) != b"the-end":
            if reply is False:
                self._reader.feed(self._redis.recv(1 << 16) or pytest.fail("Redis has gone"))
            else:
                received.append(reply)
        return received


def _invalidated_in(pushes: list) -> set[bytes]:
    return {key for each in pushes if each[0] == b"invalidate" for key in each[1] or []}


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
