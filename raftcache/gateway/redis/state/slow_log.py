"""The slow log of a node: the latest Redis commands whose clients waited long for a reply.

A duration runs from the start of a command to the writing of its reply. So, unlike in Redis, it includes the time that
the command waits for other nodes, for disks and for earlier commands of its pipeline.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.gateway.redis.rpcs import SET_SLOW_LOG
from raftcache.gateway.redis.state.broadcast import Broadcast
from raftcache.node.node import Node

THRESHOLD: Final = "slowlog-log-slower-than"
LENGTH: Final = "slowlog-max-len"
SETTING_RANGES: Final[dict[str, tuple[int, int]]] = {THRESHOLD: (-1, (1 << 63) - 1), LENGTH: (0, 10_000)}
"""The lowest and the highest value of each setting, by its name in Redis. 10,000 entries take at most 80 MiB."""
ARGUMENTS_SHOWN_MAX: Final = 32
"""The most arguments that an entry keeps, as in Redis."""
ARGUMENT_SHOWN_BYTES_MAX: Final = 128
"""The most bytes that an entry keeps of one argument, as in Redis."""
NEVER_NS: Final = 1 << 61
"""A threshold that no command reaches. It is small enough for compiled code to compare it as a machine word."""

_WITH_SECRETS: Final[frozenset[str]] = frozenset(["redis.auth", "redis.hello", "redis.config|set"])
"""The commands whose arguments are never kept, because they may hold a password."""
_UNKNOWN: Final = "redis.unknown"
"""The `method` name for unrecognised commands. They are never logged, because any argument may be a password."""


@dataclass(slots=True)
class SlowCommand:
    """One entry of the slow log."""

    id: int
    time_ms: int
    """When the command ended, in milliseconds since 1970."""
    took_us: int
    method: str
    arguments: list[bytes]
    """The command's name and arguments, shortened and without secrets."""
    user_id: int
    """The user as whom the command was started."""
    address: str
    client_name: bytes


class SlowLog:
    """The latest slow commands of one node's Redis clients, with the settings for the threshold and the log's length."""

    def __init__(self, node: Node, threshold_us: int) -> None:
        self.entries: deque[SlowCommand] = deque(maxlen=128)
        """The entries, newest first. Its `maxlen` is Redis' setting `slowlog-max-len`."""
        self.threshold_us = 0
        """Redis' setting `slowlog-log-slower-than`. A negative value switches the log off."""
        self.threshold_ns = 0
        """The shortest duration of a command that is logged, or `NEVER_NS`."""
        self._clock = node.clock
        self._next_id = 0
        self._changes = Broadcast(node, SET_SLOW_LOG, lambda change: self._set(change[0], change[1]))
        self._set(THRESHOLD, threshold_us)

    def add(self, method: str, arguments: list[bytes], took_ns: int, user_id: int, address: str, name: bytes) -> None:
        """Logs a slow command, unless the server knows no such command. `arguments` must be shortened already. `name`
        is the client's name.
        """
        if method == _UNKNOWN:
            return
        arguments, now_ms = redacted(method, arguments), self._clock.wall_ms()
        self.entries.appendleft(
            SlowCommand(self._next_id, now_ms, took_ns // 1000, method, arguments, user_id, address, name)
        )
        self._next_id += 1

    def settings(self) -> dict[str, str]:
        """Returns the settings of the slow log as CONFIG GET shows them."""
        return {THRESHOLD: str(self.threshold_us), LENGTH: str(self.entries.maxlen)}

    def set_on_all_nodes(self, name: str, value: int, done: Callable[[object], None]) -> None:
        """Changes a setting on all running nodes. `done` then gets OK. Raises: `Unavailable` outside a cluster."""
        self._changes.send((name, value), lambda _: done("OK"))

    def _set(self, name: str, value: int) -> None:
        """Sets the slow log's setting `name`, a key of `SETTING_RANGES`, to `value` on this node."""
        if name == THRESHOLD:
            self.threshold_us, self.threshold_ns = value, NEVER_NS if value < 0 else min(value * 1000, NEVER_NS)
        else:
            self.entries = deque(list(self.entries)[:value], maxlen=value)


def redacted(method: str, arguments: list[bytes]) -> list[bytes]:
    """Returns the arguments of the command `method`, with `(redacted)` in place of those that may hold a password."""
    if method not in _WITH_SECRETS:
        return arguments
    shown = method.count("|") + 1
    return arguments[:shown] + [b"(redacted)"] * (len(arguments) - shown)


def shortened(arguments: list[bytes]) -> list[bytes]:
    """Returns a command's arguments, truncated in number and length, with markers such as `... (5 more bytes)`."""
    count = len(arguments)
    shown = []
    for each in arguments[: count if count <= ARGUMENTS_SHOWN_MAX else ARGUMENTS_SHOWN_MAX - 1]:
        more = len(each) - ARGUMENT_SHOWN_BYTES_MAX
        shown.append(each if more <= 0 else b"%b... (%d more bytes)" % (each[:ARGUMENT_SHOWN_BYTES_MAX], more))
    if len(shown) < count:
        shown.append(b"... (%d more arguments)" % (count - len(shown)))
    return shown
