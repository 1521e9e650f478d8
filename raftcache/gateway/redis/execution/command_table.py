"""What a command is, and how it is found by its name.

A command on keys has `run`: its one definition, which serves it alone, in MULTI and in a script. Any other command has `serve`, and
runs on the node that the client is connected to. Both get the arguments with the command's name first, and return a reply (`replies`).

A call of `run` or `serve` is one step of the event loop, and must take a few microseconds for each argument at most. A `serve` that
takes longer returns `Pacer.deferred_reply`. `limits` limits the rest.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftcache.gateway.redis.protocol.replies import CommandError, keyword, refusal, text
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN, KvLimits, check_key
from raftcache.statemachine.operations import KeyOperation, Result

if TYPE_CHECKING:
    from raftcache.gateway.redis.dispatch.client import RedisClient
    from raftcache.gateway.redis.execution.slot_view import SlotView

NO_KEYS: Final = (0, 0, 0)
ONE_KEY: Final = (1, 1, 1)
TWO_KEYS: Final = (1, 2, 1)
ALL_KEYS: Final = (1, -1, 1)
PAIRS: Final = (1, -1, 2)

STEP_ARGUMENTS_MAX: Final = 10_000
"""The arguments of a command that is checked and run in one step. Lua passes at most 8,000 to a function."""

_INTEGER: Final = re.compile(rb"0|-?[1-9]\d{0,18}")


@dataclass(slots=True)
class NativeOp:
    """A native operation with the same effect as `run`, for a command that is alone in its slot."""

    operation: Callable[[list[bytes]], KeyOperation | None]
    """None: not with these arguments."""
    reply: Callable[[KeyOperation, Result], object]


@dataclass(slots=True)
class SplitRule:
    """How a command is served over several slots: as the command `per_key_command` for each key, whose replies are merged."""

    per_key_command: bytes
    merge: Callable[[list[bytes]], bytes]


@dataclass(slots=True)
class DeferredReply:
    """What a command returns if it must wait. `start` gets a function to call once with the reply; connection or job wait until then."""

    start: Callable[[Callable[[object], None]], None]


class RedisCommand:
    """See the module. Name, arity, flags and positions of keys are as `COMMAND INFO` shows them."""

    def __init__(
        self,
        name: str,
        arity: int,
        flags: str = "",
        positions: tuple[int, int, int] = NO_KEYS,
        run: Callable[[SlotView, list[bytes]], object] | None = None,
        *,
        native_op: NativeOp | None = None,
        split: SplitRule | None = None,
        check: Callable[[list[bytes], KvLimits], None] | None = None,
        find_keys: Callable[[list[bytes]], list[bytes]] | None = None,
        rewrite: Callable[[RedisClient, list[bytes]], list[bytes]] | None = None,
        serve: Callable[[RedisClient, list[bytes]], object] | None = None,
        in_multi: str = "after",
        paced: bool = False,
    ) -> None:
        self.name = name
        """In lower case; of a subcommand `client|id`."""
        self.method = f"redis.{name}"
        """For metrics and authorization."""
        self.arity = arity
        self.flags = flags.split()
        self.writes = "write" in self.flags or "may_replicate" in self.flags
        self.key_positions = positions
        self.run = run
        self.native_op = native_op
        self.split = split
        self.check = check
        """Raises `InvalidRequest` for arguments that Redis takes and raftcache does not. MULTI calls it when it queues the command."""
        self.find_keys = find_keys
        """For keys without fixed positions."""
        self.rewrite = rewrite
        """Turns it into the command that is run, with what only the client's node knows."""
        self.serve = serve
        self.in_multi = in_multi
        """When `serve` is called: `now`, unqueued; `after` the commands on keys; `between` those before it and those behind it."""
        self.paced = paced or split is not None
        """Whether it is checked and run a few arguments at a time, so that it may have more than `STEP_ARGUMENTS_MAX`."""
        self.subcommands: dict[bytes, RedisCommand] = {}

    def keys(self, arguments: list[bytes]) -> list[bytes]:
        """The keys among the arguments. Raises: `CommandError`."""
        if self.find_keys is not None:
            return self.find_keys(arguments)
        first, last, step = self.key_positions
        if last == 1:
            return [arguments[1]]
        if last < 0:
            return arguments[first::step]
        return arguments[first : last + 1] if first else []

    def checked_keys(self, arguments: list[bytes], limits: KvLimits) -> list[bytes]:
        """The same, held to the limits, so that no command fails half done. Raises: `CommandError`, `InvalidRequest`."""
        if len(arguments) > STEP_ARGUMENTS_MAX:
            raise refusal(f"ERR '{self.name}' may have {STEP_ARGUMENTS_MAX} arguments: split it")
        keys = self.keys(arguments)
        for key in keys:
            check_key(key, limits)
        if self.check is not None:
            self.check(arguments, limits)
        return keys


class CommandTable:
    """The commands of a port. A later one replaces an earlier one of its name."""

    def __init__(self, commands: list[RedisCommand]) -> None:
        self.commands: dict[bytes, RedisCommand] = {}
        """By their names in upper case, as most clients send them."""
        for command in commands:
            name, _, subcommand = command.name.upper().encode().partition(b"|")
            if subcommand:
                self.commands.setdefault(name, RedisCommand(name.decode().lower(), -2)).subcommands[subcommand] = (
                    command
                )
            else:
                self.commands[name] = command

    def find(self, arguments: list[bytes]) -> RedisCommand:
        """The command that the arguments call. Raises: `CommandError` if it is unknown, or their number is wrong."""
        command = self.commands.get(arguments[0])
        if command is None:
            command = self.commands.get(keyword(arguments[0]))
        if command is None:
            raise _unknown_command(arguments)
        count = len(arguments)
        if command.subcommands and count > 1:
            subcommand = command.subcommands.get(keyword(arguments[1]))
            if subcommand is None and keyword(arguments[1]) == b"HELP":
                raise CommandError(f"ERR {command.name.upper()} has {b', '.join(sorted(command.subcommands)).decode()}")
            if subcommand is None:
                raise CommandError(f"ERR unknown subcommand '{text(arguments[1])}'. Try {command.name.upper()} HELP.")
            command = subcommand
        if count != command.arity and not 0 < -command.arity <= count:
            raise wrong_arity(command.name)
        return command


def _unknown_command(arguments: list[bytes]) -> CommandError:
    shown = b""
    for argument in arguments[1:]:
        if len(shown) >= 128:
            break
        shown += b"'%b' " % argument[: 128 - len(shown)]
    rest = shown.decode("utf-8", "surrogateescape")
    return CommandError(f"ERR unknown command '{text(arguments[0])}', with args beginning with: {rest}")


def wrong_arity(name: str) -> CommandError:
    """The error for too many or too few arguments."""
    return CommandError(f"ERR wrong number of arguments for '{name}' command")


def parse_integer(argument: bytes, error: str = "ERR value is not an integer or out of range") -> int:
    """A signed 64-bit number in its shortest form. Raises: `CommandError`."""
    if _INTEGER.fullmatch(argument) and INTEGER_MIN <= (number := int(argument)) <= INTEGER_MAX:
        return number
    raise CommandError(error)
