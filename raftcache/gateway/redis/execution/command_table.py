"""Defines `RedisCommand`, the definition of a command, and `CommandTable`, which finds it by name.

A command on keys has a function `run`. It is the command's only implementation, and is used alone, in MULTI and in
scripts. Any other command has a function `serve`, which runs on the node to which the client is connected. Both get the
arguments with the command's name first, and return a reply (see `replies`).

A call of `run` or `serve` blocks the event loop, and must take at most a few microseconds per argument. A `run` that
takes longer is a generator, wrapped by `in_steps`. A `serve` that takes longer returns `Pacer.deferred_reply`. The
module `limits` bounds all other costs.
"""

import re
from collections.abc import Callable, Generator
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, Generic, TypeVar

from raftcache.config.settings import LimitsSection
from raftcache.errors import BatchTooLarge
from raftcache.gateway.redis.execution.limits import CALL_ARGUMENTS_MAX
from raftcache.gateway.redis.execution.slot_view import SlotView
from raftcache.gateway.redis.protocol.replies import (
    SHARDED_HINT,
    CommandError,
    UnknownCommand,
    WrongArity,
    keyword,
    refusal,
    text,
)
from raftcache.ids import Slot
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN, check_asked_key, check_key
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_in, slot_of
from raftcache.statemachine.operations import KeyOperation, Result

AnyClient = TypeVar("AnyClient")
"""The client that a command's `serve` and `rewrite` get. It is `RedisClient`, which this layer must not import."""

Steps = Generator[None, None, object]
"""A generator that does long work, yields wherever the work may pause, and returns its result."""

NO_KEYS: Final = (0, 0, 0)
"""The key positions of a command without keys. Like the constants below it is `(first, last, step)`, as in COMMAND
INFO, and a last position of -1 means the last argument.
"""
ONE_KEY: Final = (1, 1, 1)
TWO_KEYS: Final = (1, 2, 1)
ALL_KEYS: Final = (1, -1, 1)
PAIRS: Final = (1, -1, 2)

STEP_ARGUMENTS_MAX: Final = 10_000
"""The maximum number of arguments of a command that is checked and run in one step. Lua passes at most 8,000 to a
function.
"""

WHOLE_DATABASE: Final[Slot] = SHARD_WIDE
"""The placeholder that the client's node uses as the slot of every key of a pinned database. The real slot changes with
each flush, so it is looked up only when a request is sent.
"""

READ: Final = 1
"""The bit in `RedisCommand.key_access` which says that the reply or the effect reveals something of the key."""
WRITE: Final = 2
"""The bit in `RedisCommand.key_access` which says that the command may change the key."""

_KEY_ACCESS: Final[dict[str, int]] = {"r": READ, "w": WRITE, "rw": READ | WRITE}
_INTEGER: Final = re.compile(rb"0|-?[1-9]\d{0,18}")


class Needs(Enum):
    """The right that a user needs for a Redis command while access control is on."""

    NOTHING = "nothing"
    """The command works before the client has signed in."""
    USER = "user"
    """Every user may run the command. It must show and change only what is that user's own."""
    KEYS = "keys"
    """The user must have the rights that `RedisCommand.key_access` lists for the command's keys."""
    SOME_READ = "some read"
    """The user must be allowed to read some keys of the selected database. The command must leave out the others."""
    WRITE_DATABASE = "write database"
    """The user must be allowed to write all keys of the selected database."""
    WRITE_ALL_DATABASES = "write all databases"
    """The user must be allowed to write all keys of all databases."""
    PUBLISH = "publish"
    """The user must be allowed to publish to the channel that is the first argument."""
    SUBSCRIBE = "subscribe"
    """The user must be allowed to subscribe to the channels that are the arguments."""
    PSUBSCRIBE = "psubscribe"
    """The user must be allowed to subscribe to every channel that the patterns in the arguments can match."""
    SCRIPTS = "scripts"
    """The user must have the privilege `scripts`."""
    EVAL = "eval"
    """The user must have the privilege `scripts`, some right in the selected database, and the rights for the declared
    keys. Each command that the script calls is checked too.
    """
    OPERATE = "operate"
    """The user must have the privilege `operate`."""
    SETTINGS = "settings"
    """The arguments name settings. The user must have the right `admin` on the selected database for its own settings,
    and the privilege `operate` for the others.
    """
    ADMIN = "admin"
    """The user must be an administrator. This is the default for a command without keys."""


@dataclass(slots=True)
class NativeOp:
    """The fast path of a Redis command: how to translate it into one operation of the state machine, such as `Put`, and
    that operation's result into the Redis reply. It has the same effect as the command's general implementation, and is
    used when the command is alone in its request.
    """

    operation: Callable[[list[bytes]], KeyOperation | None]
    """Builds the operation from the command's arguments, or returns None if these arguments need the general path."""
    reply: Callable[[KeyOperation, Result], object]
    """Builds the Redis reply from the operation and its result."""


@dataclass(slots=True)
class SplitRule:
    """How a command such as MGET runs over several slots: `per_key_command` runs once for each key, and `merge`
    combines the encoded replies into one.
    """

    per_key_command: bytes
    merge: Callable[[list[bytes]], bytes]


@dataclass(slots=True)
class DeferredReply:
    """What a Redis command returns when its reply is not ready yet.

    The caller passes a callback to `start`, which calls it once with the reply. Later commands of the connection or
    transaction wait until then.
    """

    start: Callable[[Callable[[object], None]], None]


@dataclass(slots=True)
class SteppedReply:
    """What a Redis command on keys returns if its work may take long. The caller runs the generator `steps`, which
    yields at least every 100 microseconds, and returns the reply or raises its `CommandError`. No other command of the
    batch runs meanwhile.
    """

    steps: Steps


@dataclass(slots=True)
class Wait:
    """The timeout and the wake-up condition of one blocking Redis command. While its reply is nil, the command is
    repeated whenever one of its keys holds a collection of `value_type` with something for it. In a transaction or a
    script it runs only once.
    """

    value_type: ValueType
    timeout_ms: int
    """The time after which the client gets a nil array, or 0 if it waits for ever."""
    count: int = 1
    """The most elements that the command removes. With 0 it is repeated after every write to one of its keys, and must
    call `SlotView.wait_for_writes` when it finds nothing.
    """
    first_key_only: bool = False
    """Whether the command waits only for its first key, because the others are destinations."""


def in_steps(run: Callable[[SlotView, list[bytes]], Steps]) -> Callable[[SlotView, list[bytes]], object]:
    """Turns a generator function that implements a Redis command into a function that `RedisCommand` takes as `run`."""
    return lambda view, arguments: SteppedReply(run(view, arguments))


class RedisCommand(Generic[AnyClient]):
    """The definition of one Redis command: how to validate it, find its keys and run it.

    Name, arity, flags and key positions are as COMMAND INFO shows them. A command on keys has `run`, which executes at
    the leader of its slot. Any other command has `serve`, which executes on the client's node.
    """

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
        check: Callable[[list[bytes], LimitsSection], None] | None = None,
        find_keys: Callable[[list[bytes]], list[bytes]] | None = None,
        rewrite: Callable[[AnyClient, list[bytes]], list[bytes]] | None = None,
        on_accepted: Callable[[AnyClient, list[bytes]], None] | None = None,
        serve: Callable[[AnyClient, list[bytes]], object] | None = None,
        in_multi: str = "after",
        paced: bool = False,
        bulk: bool = False,
        needs: Needs | None = None,
        access: str = "",
        reads_if: Callable[[list[bytes]], bool] | None = None,
        reads_any_key_if: Callable[[list[bytes]], bool] | None = None,
        waits: Callable[[list[bytes]], Wait | None] | None = None,
    ) -> None:
        self.name = name
        """The name in lower case. A subcommand is written as `client|id`."""
        self.method = f"redis.{name}"
        """The name under which metrics and the audit log see the command, such as `redis.get`."""
        self.arity = arity
        """The number of arguments including the name. A negative arity `-n` means at least `n`."""
        self.flags = flags.split()
        self.writes = "write" in self.flags or "may_replicate" in self.flags
        self.creates_keys = "denyoom" in self.flags
        """Whether the command fails at once if one of its keys cannot be stored, for example because it is too long.
        Other commands treat such a key as absent, and fail only if they try to store it, as RENAME may.
        """
        self.key_positions = positions
        self.needs: Needs = needs or (Needs.KEYS if positions[0] else Needs.ADMIN)
        self.key_access: list[int] = [_KEY_ACCESS[each] for each in (access or ("rw" if self.writes else "r")).split()]
        """What the command does to each of its keys in order, as the bits `READ` and `WRITE`. The last entry holds for
        all further keys. It is given as `access`, such as `"r rw"`. By default a command that writes also reads.
        """
        self.reads_if = reads_if
        """An optional function that returns whether the given arguments make a write-only command read its keys too, as
        the option GET does for SET.
        """
        self.reads_any_key_if = reads_any_key_if
        """An optional function that returns whether the given arguments make the command read keys that they do not
        name, as a pattern of SORT does. The user must then be allowed to read all keys.
        """
        self.run = run
        """Executes the command on the keys of one slot, and returns its reply."""
        self.waits = waits
        """For a blocking command, a function that returns its timeout and wake-up condition, or None if the given
        arguments do not block. It raises the same `CommandError` for invalid arguments as `run`.
        """
        self.native_op = native_op
        self.split = split
        self.check = check
        """Raises `InvalidRequest` for arguments that Redis accepts and raftcache does not. Inside MULTI it is called
        when the command is queued.
        """
        self.find_keys = find_keys
        """Returns the keys of a command whose keys have no fixed positions, such as EVAL."""
        self.rewrite = rewrite
        """Returns the arguments to run instead, using what only the client's node knows. For example, it turns EVALSHA
        into EVAL. It runs before the user's rights are checked, and must store nothing.
        """
        self.on_accepted = on_accepted
        """Called on the client's node when the command has passed all checks, before it is queued or run."""
        self.serve = serve
        """Executes the command on the client's node, and returns its reply."""
        self.lists_keys: bool = run is not None and self.needs is Needs.SOME_READ
        """Whether the command lists or counts keys, and can do so at the leader in a pinned database's transaction."""
        self.on_keys: bool = serve is None or positions[0] > 0 or find_keys is not None or self.lists_keys
        """Whether the command uses keys or is a script, so that it matters whether the database is pinned."""
        self.in_multi = in_multi
        """When `serve` is called inside MULTI: `now`, without queueing; `after` the transaction's commands on keys; or
        `between` the commands queued before it and those queued after it.
        """
        self.paced = paced or split is not None
        """Whether the command is checked and run a few arguments at a time, so that it may have more than
        `STEP_ARGUMENTS_MAX`.
        """
        self.arguments_max: int = CALL_ARGUMENTS_MAX if bulk else STEP_ARGUMENTS_MAX
        """The most arguments of a command that is not `paced`. One that is declared as `bulk`, such as SADD, may have
        more than others, because it has few keys and runs in steps.
        """
        self.subcommands: dict[bytes, RedisCommand[AnyClient]] = {}

    def keys(self, arguments: list[bytes]) -> list[bytes]:
        """Returns the keys among the command's arguments. Raises: `CommandError` if the arguments that locate them are
        invalid.
        """
        if self.find_keys is not None:
            return self.find_keys(arguments)
        first, last, step = self.key_positions
        if last == 1:
            return [arguments[1]]
        if last < 0:
            return arguments[first : len(arguments) + last + 1 : step]
        return arguments[first : last + 1] if first else []

    def checked_keys(self, arguments: list[bytes], limits: LimitsSection) -> list[bytes]:
        """Checks the arguments against the limits, and returns the keys among them. Checking first ensures that no
        command fails half done.

        Raises: `CommandError`, `InvalidRequest`.
        """
        if len(arguments) > self.arguments_max:
            raise refusal(f"ERR '{self.name}' may have at most {self.arguments_max} arguments: split it")
        keys = self.keys(arguments)
        key_bytes = 0
        for key in keys:
            key_bytes += len(key)
            if self.creates_keys:
                check_key(key, limits)
            else:
                check_asked_key(key)
        # They would not fit into one request to the leader, and finding their slots would take long.
        if key_bytes > limits.transaction_bytes_max and not self.paced:
            raise BatchTooLarge(
                f"the keys have {key_bytes} bytes; limits.transaction_bytes_max allows {limits.transaction_bytes_max}"
            )
        if self.check is not None:
            self.check(arguments, limits)
        return keys


class CommandTable:
    """The Redis commands of one port, by name."""

    def __init__(self) -> None:
        self.commands: dict[bytes, RedisCommand[Any]] = {}
        """The commands by their names in upper case, which is how most clients send them."""

    def add(self, commands: list[RedisCommand[Any]]) -> None:
        """Adds commands to the table. A command replaces an earlier one of the same name."""
        for command in commands:
            name, _, subcommand = command.name.upper().encode().partition(b"|")
            if subcommand:
                self.commands.setdefault(name, RedisCommand(name.decode().lower(), -2)).subcommands[subcommand] = (
                    command
                )
            else:
                self.commands[name] = command

    def find(self, arguments: list[bytes]) -> RedisCommand[Any]:
        """Returns the command or subcommand that `arguments` name.

        Raises: `UnknownCommand`; `WrongArity`; another `CommandError` if the subcommand is unknown.
        """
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

    def run(self, view: SlotView, arguments: list[bytes]) -> object:
        """Looks up and runs a Redis command on `view`, the in-memory copy of one slot's keys, and returns its reply. An
        error that Redis would give too is returned as a `CommandError`.

        Raises: `RaftCacheError` for a refusal that Redis does not have, after which the view must not be committed.
        """
        try:
            command = self.find(arguments)
            if command.run is None:
                raise refusal(f"ERR raftcache does not allow '{command.name}' in a script")
            for key in command.checked_keys(arguments, view.limits):
                if slot_in(view.call.namespace, key) != view.slot:
                    raise refusal(
                        f"CROSSSLOT The script uses '{text(key)}', which is not in the slot of its KEYS. {SHARDED_HINT}"
                    )
            view.may_add = command.creates_keys
            return command.run(view, arguments)
        except CommandError as error:
            return error


def _unknown_command(arguments: list[bytes]) -> CommandError:
    """Returns Redis' error "unknown command", which quotes the name and the first 128 bytes of the arguments.
    It stops at an option AUTH, as MIGRATE has one, because a password follows.
    """
    shown = b""
    for argument in arguments[1:]:
        if len(shown) >= 128 or keyword(argument) in (b"AUTH", b"AUTH2"):
            break
        shown += b"'%b' " % argument[: 128 - len(shown)]
    rest = shown.decode("utf-8", "surrogateescape")
    return UnknownCommand(f"ERR unknown command '{text(arguments[0])}', with args beginning with: {rest}")


def wrong_arity(name: str) -> CommandError:
    """Returns Redis' error for a call of the command `name` with too many or too few arguments."""
    return WrongArity(f"ERR wrong number of arguments for '{name}' command")


def parse_integer(argument: bytes, error: str = "ERR value is not an integer or out of range") -> int:
    """Parses an argument as a signed 64-bit decimal integer, without a plus sign or leading zeros.

    Raises: `CommandError` with the text `error` if it is not one.
    """
    if _INTEGER.fullmatch(argument) and INTEGER_MIN <= (number := int(argument)) <= INTEGER_MAX:
        return number
    raise CommandError(error)


@dataclass(slots=True)
class CommandCall:
    """One invocation of a Redis command: its definition, its validated arguments with the name first, and the keys
    among them.
    """

    command: RedisCommand[Any]
    arguments: list[bytes]
    keys: list[bytes]
    pinned: bool = False
    """Whether the command is for a pinned database, which keeps all its keys in one slot."""

    def slot_of(self, key: bytes) -> Slot:
        """Returns the slot of one of the command's keys, which is `WHOLE_DATABASE` in a pinned database."""
        return WHOLE_DATABASE if self.pinned else slot_of(key)


def slots_of(calls: list[CommandCall]) -> set[Slot]:
    """Returns the slots of all keys of the commands."""
    return {call.slot_of(key) for call in calls for key in call.keys}
