"""Defines `RedisCommand`, the definition of a command, and `CommandTable`, which finds it by name.

A command on keys has a function `run`. It is the command's only implementation, and is used alone, in MULTI and in
scripts. Any other command has a `GatewayHandler`, whose `serve` runs on the node to which the client is connected. Both
get the parameters that the command declares (see `syntax`), and return a reply (see `replies`).

A call of `run` or `serve` blocks the event loop, and must take at most a few microseconds per argument. A `run` pauses
in its `SlotView`, its collections and its `ReplyBuilder`, and in loops over `paced`. It may also be a generator.
A `serve` that takes longer returns `Pacer.deferred_reply`.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Any, Final, Generic, cast

from raftcache.config.settings import LimitsSection
from raftcache.errors import KeyClaimed
from raftcache.model.ids import Slot
from raftcache.redis.protocol.replies import (
    SHARDED_HINT,
    CommandError,
    UnknownCommand,
    WrongArity,
    keyword,
    refusal,
    text,
)
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.redis.runtime.pacing import SteppedReply, Steps
from raftcache.redis.runtime.pausing import AT_ONCE_MAX, UNPACED_ARGUMENTS_MAX, paced, run_steps, start_pausable
from raftcache.redis.runtime.slot_view import REMOVED_FIELDS_MAX, SlotView
from raftcache.redis.runtime.syntax import NO_ARGUMENTS, STRINGS, CommandParser, Syntax, Ts, wrong_arity
from raftcache.statemachine.model.limits import check_key, check_lookup_key
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_in, slot_of
from raftcache.statemachine.operations import KeyOperation, Result

FastPathFunctions = tuple[Callable[[*Ts], KeyOperation | None], Callable[[KeyOperation, Result], object]]
"""The functions `build` and `reply` of a `FastPath`, for a command whose parameters have the types `Ts`."""

STEP_ARGUMENTS_MAX: Final = 10_000
"""The most arguments or keys that the client's node handles in one step, with default settings."""
_DEFAULT_WORK_MAX: Final[int] = LimitsSection().redis_call_work_max

WHOLE_DATABASE: Final[Slot] = SHARD_WIDE
"""A placeholder for the slot of a pinned database, used on the client's node. FLUSHDB changes the real slot, so that is
looked up only when a request is sent.
"""

READ: Final = 1
"""The bit in `CommandAccess.bits` which says that the reply or the effect reveals something of the key."""
WRITE: Final = 2
"""The bit in `CommandAccess.bits` which says that the command may change the key."""

_KEY_ACCESS: Final[dict[str, int]] = {"r": READ, "w": WRITE, "rw": READ | WRITE}

FLAGS: Final = "write readonly denyoom fast may_replicate noscript admin pubsub allow_busy asking blocking loading movablekeys stale"
"""Redis' flags of a command. The first four matter most. The last six are only shown to clients.

- `write`: the command may change its keys, so it runs at the leader and is committed.
- `readonly`: it changes no key, so it may run at any replica.
- `denyoom`: it may add data, so a full disk rejects it.
- `fast`: it takes constant time, so a pipeline may have many such commands in flight.
"""


class RequiredRight(Enum):
    """The right that a user needs for a Redis command while access control is on."""

    NOTHING = "nothing"
    """The command works before the client has signed in."""
    USER = "user"
    """Every user may run the command. It must show and change only what is that user's own."""
    KEYS = "keys"
    """The user must have the rights that `RedisCommand.access` lists for the command's keys."""
    SOME_READ = "some read"
    """The user must be allowed to read at least some keys of the selected database. The command must hide the keys that
    the user may not read.
    """
    FLUSH_DATABASE = "flush database"
    """The user must be allowed to flush the selected database."""
    FLUSH_ALL_DATABASES = "flush all databases"
    """The user must be allowed to flush all databases."""
    NAMED_DATABASES = "named databases"
    """The user must be allowed to read and flush all keys of the databases whose numbers are the arguments."""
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
    """The arguments name settings. The selected database's settings need the right `admin` on that database. All other
    settings need the privilege `operate`.
    """
    ADMIN = "admin"
    """The user must be an administrator. This is the default for a command without keys."""


@dataclass(slots=True)
class FastPath:
    """Translates a command that is alone in its request into one operation with the effect of `RedisCommand.run`."""

    parser: CommandParser
    build: Callable[..., KeyOperation | None]
    reply: Callable[[KeyOperation, Result], object]
    """Builds the Redis reply from the operation and its result."""

    def operation(self, arguments: list[bytes]) -> KeyOperation | None:
        """Returns the operation, or None if these arguments need a leader call. Raises: `CommandError`."""
        return self.parser.call(self.build, arguments)


@dataclass(slots=True)
class MultiSlotRule:
    """How a command such as MGET spans slots: `per_key_command` runs for each key, and `merge` joins the replies."""

    per_key_command: bytes
    merge: Callable[[list[bytes]], bytes]


@dataclass(slots=True)
class Wait:
    """The timeout and the wake-up condition of one blocking Redis command, such as BLPOP.

    If the command replies nil, it blocks. It is retried whenever one of its keys is a collection of `value_type` with
    elements to take. In a transaction or a script it never blocks.
    """

    value_type: ValueType
    timeout_ms: int
    """The time after which the client gets a nil array, or 0 if it waits for ever."""
    count: int = 1
    """The most elements that the command removes. A command that removes none (0) is retried after every write to one
    of its keys, and must call `SlotView.wait_for_writes` when it finds nothing.
    """
    first_key_only: bool = False
    """Whether the command waits only for its first key, because the others are destinations."""
    group: bytes = b""
    """The consumer group for which a command takes entries of a stream."""


class CommandAccess(Generic[*Ts]):
    """What a command does to each of its keys, and so which rights its user needs."""

    def __init__(
        self,
        modes: str,
        *,
        reads_if: Callable[[*Ts], bool] | None = None,
        reads_any_key_if: Callable[[*Ts], bool] | None = None,
    ) -> None:
        """`modes` has `r`, `w` or `rw` for each key, such as `"r rw"`. The last applies to all further keys. The two
        conditions get the command's parameters.
        """
        self.bits: list[int] = [_KEY_ACCESS[each] for each in modes.split()]
        """For each key, whether the command reads or writes it, as `READ` and `WRITE` bits."""
        self.reads_if: Callable[..., bool] | None = reads_if
        """Whether a command that only writes reads its keys too, as SET does with the option GET."""
        self.reads_any_key_if: Callable[..., bool] | None = reads_any_key_if
        """Whether the command needs the right to read all keys, as `SORT ... BY pattern` does."""


@dataclass(slots=True)
class GatewayHandler:
    """What a command does on the node to which its client is connected. Each function gets the `RedisClient`, followed
    by the command's parameters.
    """

    serve: Callable[..., object] | None = None
    """Executes the command, and returns its reply. If it is None, the command is sent to a replica."""
    rewrite: Callable[..., list[bytes]] | None = None
    """Returns new arguments for the command, with data that only the client's node has. For example, it turns EVALSHA
    into EVAL. It runs before the user's rights are checked, and must store nothing.
    """
    on_accepted: Callable[..., None] | None = None
    """Called when the command has passed all checks, before it is queued or run."""
    in_multi: str = "after"
    """When `serve` runs if the command is sent inside MULTI:

    - `now`: immediately, without being queued.
    - `after`: during EXEC, after the transaction's commands on keys.
    - `between`: during EXEC, at its own place in the queue.
    """
    while_subscribed: bool = False
    """Whether a RESP2 client may send the command while it has subscriptions."""
    pipelined: bool = False
    """Whether `serve` need not wait for the client's earlier commands, if `MultiState.can_pipeline`."""
    in_steps: bool = False
    """Whether `serve` works through its arguments in steps, so that their number needs no limit."""


class RedisCommand:
    """The definition of one Redis command: how to validate it, find its keys and run it.

    Most commands need only the first four parameters. `name` and `flags` (see `FLAGS`) are as in COMMAND INFO, and `syntax`
    declares the parameters that `run` and the command's other functions get.

        RedisCommand("hlen", "readonly fast", KEY, _hlen)

    A command that needs its client's connection, such as SELECT, is defined with the gateway's `gateway_command`.
    """

    def __init__(
        self,
        name: str,
        flags: str,
        syntax: Syntax[*Ts],
        run: Callable[[SlotView, *Ts], object] | None = None,
        *,
        handler: GatewayHandler | None = None,
        needs: RequiredRight | None = None,
        access: str | CommandAccess[*Ts] = "",
        fast_path: "FastPathFunctions[*Ts] | None" = None,
        multi_slot: MultiSlotRule | None = None,
        waits: Callable[[*Ts], Wait | None] | None = None,
        pauses: bool = False,
        only_pushes: bool = False,
    ) -> None:
        """`access` may be just the modes of a `CommandAccess`. By default a command that writes its keys also reads them.
        `pauses` marks a command that may take long although it has a fast path or the flag `fast`.
        """
        self.name = name
        """The name in lower case. A subcommand is written as `client|id`."""
        self.method = f"redis.{name}"
        """The name under which metrics and the audit log see the command, such as `redis.get`."""
        self.subcommands: dict[bytes, RedisCommand] = {}
        self.parser: CommandParser = CommandParser(name, syntax)
        self.flags = flags.split()
        assert set(self.flags) <= set(FLAGS.split()), f"{name} has an unknown flag: {flags}; the flags are {FLAGS}"
        self.writes = "write" in self.flags or "may_replicate" in self.flags
        self.creates_keys = "denyoom" in self.flags
        """Whether the command may add data (Redis' flag `denyoom`). Such a command fails immediately if one of its keys
        cannot be stored, for example because it is too long. Other commands treat such a key as absent, and fail only
        if they try to store it, as RENAME may.
        """
        self.run: Callable[..., object] | None = run
        """Executes the command at a replica of its slot, and returns its reply."""
        self.handler: GatewayHandler = handler or GatewayHandler()
        declares_keys = self.parser.key_positions[0] > 0 or self.parser.key_count_at > 0
        self.needs: RequiredRight = needs or (RequiredRight.KEYS if declares_keys else RequiredRight.ADMIN)
        self.access: CommandAccess[*tuple[Any, ...]] = (
            CommandAccess(access or ("rw" if self.writes else "r")) if isinstance(access, str) else access
        )
        self.fast_path: FastPath | None = (
            None if fast_path is None else FastPath(self.parser, fast_path[0], fast_path[1])
        )
        self.multi_slot = multi_slot
        self.waits: Callable[..., Wait | None] | None = waits
        """For a blocking command, a function that returns its timeout and wake-up condition, or None if the given
        arguments do not block. It raises the same `CommandError` for invalid arguments as `run`.
        """
        self.only_pushes = only_pushes
        """Whether the command adds to a queue, and need not wait until woken clients have taken their elements."""
        has_keys = declares_keys or self.parser.has_movable_keys
        self.on_keys: bool = self.handler.serve is None or has_keys or self.lists_keys
        """Whether the command uses keys or is a script, so that it matters whether the database is pinned."""
        self.is_fast: bool = ("fast" in self.flags or fast_path is not None) and "pubsub" not in self.flags
        """Whether the command is cheap enough for a deep pipeline."""
        is_short = fast_path is not None or ("fast" in self.flags and self.parser.arity > 0 and declares_keys)
        self.is_brief: bool = is_short and not pauses
        """Whether the command needs no pause, and so no stack of its own, if it has few arguments."""

    @property
    def lists_keys(self) -> bool:
        """Whether the command lists or counts a database's keys, and has a `run`. In a pinned database, such a command
        can run at the leader, as part of a transaction or script.
        """
        return self.needs is RequiredRight.SOME_READ and self.run is not None

    def keys(self, arguments: list[bytes]) -> list[bytes]:
        """Returns the command's keys. Raises: `CommandError` if the arguments that locate them are invalid."""
        return self.parser.keys(arguments)

    def reads_its_keys(self, arguments: list[bytes]) -> bool:
        """Returns whether `CommandAccess.reads_if` holds for these arguments."""
        return self._holds(self.access.reads_if, arguments)

    def reads_any_key(self, arguments: list[bytes]) -> bool:
        """Returns whether `CommandAccess.reads_any_key_if` holds for these arguments."""
        return self._holds(self.access.reads_any_key_if, arguments)

    def _holds(self, condition: Callable[..., bool] | None, arguments: list[bytes]) -> bool:
        """Returns whether `condition` is set and true for `arguments`. To be safe, invalid arguments count as true."""
        try:
            return condition is not None and self.parser.call(condition, arguments)
        except CommandError:
            return True

    def has_small_reply(self, arguments: list[bytes]) -> bool:
        """Returns whether the command only writes one key by its fast path, and so returns no value."""
        only_writes = self.fast_path is not None and self.access.bits[0] == WRITE and not self.reads_its_keys(arguments)
        return only_writes and (self.multi_slot is None or len(arguments) == 2)

    def checked_keys(self, arguments: list[bytes], limits: LimitsSection) -> list[bytes]:
        """Checks the arguments against the limits, so that no command fails half done, and returns the keys. Raises:
        `CommandError`, `InvalidRequest`.
        """
        if len(arguments) > STEP_ARGUMENTS_MAX and self._is_parsed_in_one_step():
            check_step_arguments(f"'{self.name}'", len(arguments), limits)
        keys = self.keys(arguments)
        for key in paced(keys):
            if self.creates_keys:
                check_key(key, limits)
            else:
                check_lookup_key(key)
        self.parser.check(arguments, limits)
        return keys

    def _is_parsed_in_one_step(self) -> bool:
        """Returns whether the client's node handles all arguments in one step, as for BLPOP, WATCH, SET or SORT."""
        handler, access = self.handler, self.access
        return any([handler.serve and not handler.in_steps, self.waits, access.reads_if, access.reads_any_key_if])


class CommandTable:
    """The Redis commands of one port, by name."""

    def __init__(self, unsupported: dict[str, str]) -> None:
        """`unsupported` has the reason for each command or subcommand of Redis that is absent on purpose."""
        self._unsupported = unsupported
        self.commands: dict[bytes, RedisCommand] = {}
        """The commands by their names in upper case, which is how most clients send them."""
        self.on_script_command: Callable[[SlotView, list[bytes]], None] = lambda view, arguments: None
        """Called with each command that a script is about to run, for MONITOR."""

    def add(self, commands: list[RedisCommand]) -> None:
        """Adds commands to the table. A command replaces an earlier one of the same name. One with subcommands gets HELP."""
        for command in commands:
            name, _, subcommand = command.name.upper().encode().partition(b"|")
            if subcommand:
                parent = self.commands.setdefault(name, RedisCommand(name.decode().lower(), "", STRINGS))
                parent.subcommands[subcommand] = command
                parent.subcommands.setdefault(b"HELP", _help_command(parent))
            else:
                self.commands[name] = command

    def find(self, arguments: list[bytes]) -> RedisCommand:
        """Returns the command or subcommand that `arguments` name.

        Raises: `UnknownCommand`; `WrongArity`; another `CommandError` if the subcommand is unknown.
        """
        command = self.commands.get(arguments[0])
        if command is None:
            command = self.commands.get(keyword(arguments[0]))
        if command is None:
            raise UnknownCommand(_unknown_command(arguments) + self._hint(text(arguments[0]).lower()))
        count = len(arguments)
        if command.subcommands and count > 1:
            subcommand = command.subcommands.get(keyword(arguments[1]))
            if subcommand is None:
                name = text(arguments[1])
                hint = self._hint(f"{command.name}|{name.lower()}")
                raise CommandError(f"ERR unknown subcommand '{name}'. Try {command.name.upper()} HELP. {hint}".rstrip())
            command = subcommand
        if count != command.parser.arity and not 0 < -command.parser.arity <= count:
            if command.name == "readonly" and count == 2 and keyword(arguments[1]) == b"STALE":
                raise WrongArity("ERR READONLY STALE works only on the cluster port, listen.redis_cluster")
            raise wrong_arity(command.name)
        return command

    def keys_of(self, call: LeaderCall) -> Iterator[bytes]:
        """Yields the keys that the valid commands of `call` name."""
        for arguments in call.commands:
            try:
                keys = self.find(arguments).keys(arguments)
            except CommandError:
                keys = []
            yield from keys

    def _hint(self, name: str) -> str:
        """Returns what follows Redis' error for the unknown command `name`, which may be nothing."""
        if name in self._unsupported:
            return f"(not supported: {self._unsupported[name]})"
        if name == "sentinel" or (b"SENTINEL" in self.commands and "|" not in name):
            return "(send data commands to the port listen.redis, and SENTINEL to listen.redis_sentinel)"
        return ""

    def run(self, view: SlotView, arguments: list[bytes], allows_oom: bool = False) -> object:
        """Runs a command on `view`, and returns its reply. Ordinary Redis errors are returned, not raised. `allows_oom`
        is as in `SlotView`.

        Raises: `RaftCacheError` for a refusal that is specific to raftcache. The view must then not be committed.
        """
        view.allows_oom = allows_oom
        try:
            command = self.find(arguments)
            if command.run is None:
                raise refusal(f"ERR raftcache does not allow '{command.name}' in a script")
            view.meter.begin_command()
            is_brief = command.is_brief and len(arguments) <= UNPACED_ARGUMENTS_MAX + 1 and not view.may_suspend
            # A call of `FieldExpirer` removes too many fields to run without pauses.
            if (is_brief and view.removed_fields_max <= REMOVED_FIELDS_MAX) or command.needs is RequiredRight.EVAL:
                reply = _run(command, view, arguments)
            else:
                reply = start_pausable(partial(_run_with_pauses, command, view, arguments))
            # Compiled generators have no common class.
            return SteppedReply(cast(Steps, reply)) if hasattr(reply, "__next__") else reply
        except CommandError as error:
            return error


def _run(command: RedisCommand, view: SlotView, arguments: list[bytes]) -> object:
    assert command.run is not None
    if command.needs is not RequiredRight.EVAL:  # The client's node has checked a script's keys, and it may use others.
        for key in paced(command.checked_keys(arguments, view.limits)):
            if slot_in(view.call.namespace, key) != view.batch.slot:
                raise refusal(
                    f"CROSSSLOT The script uses '{text(key)}', which is not in the slot of its KEYS. {SHARDED_HINT}"
                )
            if view.claimed_keys and key in view.claimed_keys and not (command.only_pushes or view.call.waiter):
                raise KeyClaimed("the command uses a key for which a blocked client has been woken")
    view.may_add = command.creates_keys
    return command.parser.call(command.run, arguments, view)


def check_step_arguments(what: str, count: int, limits: LimitsSection) -> None:
    """Raises `CommandError` if `count` arguments are too many for one step, given `limits.redis_call_work_max`."""
    count_max = STEP_ARGUMENTS_MAX * max(1, limits.redis_call_work_max // _DEFAULT_WORK_MAX)
    if count > count_max:
        raise refusal(f"ERR {what} may have at most {count_max} arguments (limits.redis_call_work_max)")


def _run_with_pauses(command: RedisCommand, view: SlotView, arguments: list[bytes]) -> object:
    reply = run_steps(_run(command, view, arguments))
    if isinstance(reply, list) and len(reply) > AT_ONCE_MAX:
        return view.meter.encode_array(reply, view.protocol)
    return reply


def _help_command(parent: RedisCommand) -> RedisCommand:

    def lines(caller: object) -> object:
        return [
            f"{parent.name.upper()} has these subcommands:",
            *sorted([name.decode() for name in parent.subcommands]),
        ]

    return RedisCommand(
        f"{parent.name}|help",
        "loading stale",
        NO_ARGUMENTS,
        lines,
        handler=GatewayHandler(lines),
        needs=RequiredRight.USER,
    )


def _unknown_command(arguments: list[bytes]) -> str:
    """Returns Redis' error "unknown command", which quotes the name and the first 128 bytes of the arguments. The quote
    ends before an AUTH option, such as MIGRATE's, so that it does not reveal the password.
    """
    shown = b""
    for argument in arguments[1:]:
        if len(shown) >= 128 or keyword(argument) in (b"AUTH", b"AUTH2"):
            break
        shown += b"'%b' " % argument[: 128 - len(shown)]
    rest = shown.decode("utf-8", "surrogateescape")
    return f"ERR unknown command '{text(arguments[0])}', with args beginning with: {rest}"


@dataclass(slots=True)
class CommandCall:
    """One invocation of a command. Its `arguments` are validated, and begin with its name."""

    command: RedisCommand
    arguments: list[bytes]
    keys: list[bytes]
    pinned: bool = False
    """Whether the command is for a pinned database."""
    size: int = 0
    """The memory that the command adds to its transaction, or 0 outside one."""

    def slot_of(self, key: bytes) -> Slot:
        """Returns the slot of one of the command's keys, which is `WHOLE_DATABASE` in a pinned database."""
        return WHOLE_DATABASE if self.pinned else slot_of(key)


def slots_of(calls: list[CommandCall]) -> set[Slot]:
    return {call.slot_of(key) for call in calls for key in paced(call.keys[:1] if call.pinned else call.keys)}
