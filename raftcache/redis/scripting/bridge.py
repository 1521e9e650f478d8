"""Runs the commands that a script calls, and answers its other requests.

A script can use the keys and channels that its user can use, whether it has declared them or not. A refusal that Redis
does not have ends the script without effect, even inside `redis.pcall`.
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.auth.permissions import forbidden_flush
from raftcache.errors import RaftCacheError, ScriptKilled
from raftcache.redis.commands.unsupported import UNSUPPORTED
from raftcache.redis.protocol.replies import (
    CommandError,
    EncodedReply,
    UnknownCommand,
    WrongArity,
    encode,
    is_error,
    refusal,
    text,
)
from raftcache.redis.runtime.command_table import CommandTable, RedisCommand, RequiredRight
from raftcache.redis.runtime.key_rights import (
    NO_CHANNEL_PERMISSION,
    NO_COMMAND_PERMISSION,
    NO_KEY_PERMISSION,
    KeyRights,
)
from raftcache.redis.runtime.limits import PAUSE_BYTES, WORK_UNIT_BYTES, CostMeter
from raftcache.redis.runtime.lookahead import Transcript
from raftcache.redis.runtime.pacing import DeferredReply, SteppedReply, Steps
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.scripting.sources import Script

WORK_UNIT_ARGUMENTS: Final = 8
"""So many arguments of a `redis.call` count as a unit of work. Unlike a client's arguments, no other limit sums them."""
SERVED_ARGUMENTS_MAX: Final = 32
"""The most arguments of a command about the server, which runs without a pause."""
SERVED_WORK_BYTES: Final = 64 << 10
"""The work that a command about the server counts for, besides its reply."""


@dataclass(slots=True)
class ScriptContext:
    """What all scripts of a node use to run commands."""

    table: CommandTable
    new_client: Callable[[int, bool], object]
    """Returns a client of the gateway without a socket or credentials, for a command such as INFO. It takes the RESP
    version, and whether access control is off.
    """


class ScriptBridge:
    """Answers the requests of one running script, above all its `redis.call`s, which it runs on a `SlotView`."""

    def __init__(
        self,
        context: ScriptContext,
        view: SlotView,
        script: Script,
        name: bytes,
        rights: KeyRights | None,
        *,
        writes: bool,
    ) -> None:
        """`name` is the function's name or the script's SHA-1. `rights` are None while access control is off."""
        self._table = context.table
        self._new_client = context.new_client
        self._view = view
        self._script = script
        self._name = name
        self._rights = rights
        self._writes = writes
        self._allows_oom = script.flags is not None and b"allow-oom" in script.flags
        """Whether a full Redis would run the script's next command even if that adds data."""
        self._outcome: EncodedReply | RaftCacheError | None = None
        """The refusal, or the error of a one-way call, that has ended the script. Whatever it does later is ignored."""
        self._steps: SteppedReply | None = None
        """The long command that the script has called and that has paused, or None."""

    def end(self, done: Callable[[object], None], outcome: EncodedReply | RaftCacheError) -> None:
        """Passes the script's `outcome` to `done`, unless the script has ended earlier."""
        if isinstance(outcome, ScriptKilled):
            outcome.metadata["position"] = str(self._view.position)
        done(self._outcome or outcome)

    def is_suspended(self) -> bool:
        """Returns whether the command that the script has called waits for the disk or for other nodes."""
        return self._view.is_suspended

    def respond(self, request: list[bytes]) -> list[bytes] | None:
        """Implements `ScriptRun.respond`. `missing` reports a feature that the sandbox lacks."""
        kind = request[0]
        if kind == b"missing":
            self._outcome = self._outcome or refusal(f"ERR raftcache does not support {text(request[1])} in a script")
        if self._outcome is not None:
            return []
        if kind == b"source":
            return [self._script.code]
        if kind == b"name":
            return [self._name]
        try:
            if kind == b"sha1":
                digest = self._step(self._steps or SteppedReply(_sha1_in_steps(request[1], self._view.meter)))
                return [digest] if isinstance(digest, bytes) else None
            if kind == b"check":
                return [encode(self._may_call(request[2:]), 2)]
            self._view.is_one_way = kind == b"one-way"
            protocol = 3 if request[1] == b"3" else 2
            reply = self._call(request[2:], protocol) if self._steps is None else self._step(self._steps)
            if self._steps is not None:
                return None
            data = self._view.meter.encode(reply, protocol, kept=False)
        except RaftCacheError as refused:
            # The traceback would keep the command's memory in a reference cycle.
            self._outcome = refused.with_traceback(None)
            return []
        if kind == b"one-way" and is_error(data):
            line = int.from_bytes(request[1][:4], "little")
            chunk = b"function" if self._script.function else b"script"
            self._outcome = EncodedReply(b"%b script: %b, on @user_%b:%d.\r\n" % (data[:-2], self._name, chunk, line))
        return [data]

    def replay(self, transcript: Transcript) -> bool:
        """Executes the commands that a script has called in a speculative run, and stops at the first whose reply
        differs from the predicted one. Returns True if none differs, so that the run's result is valid.

        Raises: `RaftCacheError` if raftcache refuses a command.
        """
        for position, arguments in enumerate(transcript.calls):
            reply = self._call(arguments, 2)
            if (
                self._steps is not None
                or self._view.meter.encode(reply, 2, kept=False) != transcript.predictions[position]
            ):
                return False
        return True

    def _call(self, arguments: list[bytes], protocol: int) -> object:
        """Runs one `redis.call`, or the first `_step` of a long one. Returns its reply or its `CommandError`."""
        self._view.protocol = protocol
        self._view.meter.count_scan(len(arguments) // WORK_UNIT_ARGUMENTS * WORK_UNIT_BYTES)
        try:
            command = self._checked_command(arguments)
            self._table.on_script_command(self._view, arguments)
            allows_oom = self._allows_oom
            self._allows_oom = allows_oom or (self._script.flags is None and "write" in command.flags)
            reply = (
                self._serve(command, arguments)
                if command.run is None
                else self._table.run(self._view, arguments, allows_oom)
            )
        except CommandError as error:
            return error
        return self._step(reply) if isinstance(reply, SteppedReply) else reply

    def _step(self, steps: SteppedReply) -> object:
        """Runs one step of a long command, and keeps it in `_steps` if it pauses again."""
        self._steps = None
        reply = steps.step()
        self._steps = steps if reply is steps else None
        return reply

    def _serve(self, command: RedisCommand, arguments: list[bytes]) -> object:
        """Runs a command about the server, such as INFO, for a client that exists only for it and is not signed in.

        Raises: `InvalidRequest` if the command needs a right, or would wait for other nodes.
        """
        if len(arguments) > SERVED_ARGUMENTS_MAX:
            raise refusal(f"ERR '{command.name}' may have at most {SERVED_ARGUMENTS_MAX} arguments in a script")
        if command.handler.serve is not None and command.needs is RequiredRight.USER:
            command.checked_keys(arguments, self._view.limits)
            self._view.meter.count_scan(SERVED_WORK_BYTES)
            client = self._new_client(self._view.protocol, self._rights is None)
            reply = command.parser.call(command.handler.serve, arguments, client)
            if not isinstance(reply, DeferredReply):
                return reply
        raise refusal(f"ERR raftcache does not allow '{command.name}' in a script")

    def _checked_command(self, arguments: list[bytes]) -> RedisCommand:
        """Returns the command of a call, if the script may run it on these keys.

        Raises: `CommandError` where Redis would reject the call too; `InvalidRequest` where only raftcache does.
        """
        try:
            command = self._table.find(arguments)
        except CommandError as error:
            given, *rest = arguments
            name = text(given).lower()
            if name in UNSUPPORTED:
                raise refusal(f"ERR Unknown Redis command called from script: raftcache has no '{name}'") from None
            if isinstance(error, UnknownCommand):
                raise CommandError("ERR Unknown Redis command called from script") from None
            if isinstance(error, WrongArity):
                raise CommandError("ERR Wrong number of args calling Redis command from script") from None
            raise refusal(f"ERR Unknown Redis command called from script: '{name} {text(rest[0])}'") from None
        if "noscript" in command.flags:
            raise CommandError("ERR This Redis command is not allowed from script")
        if command.writes and not self._writes:
            raise CommandError("ERR Write commands are not allowed from read-only scripts.")
        rights = self._rights
        if rights is not None and command.run is not None and (forbidden := _forbidden(rights, command, arguments)):
            self._view.result.forbidden = forbidden
            words = NO_COMMAND_PERMISSION.format(user=rights.user, command=command.name)
            if command.needs is RequiredRight.KEYS or command.needs is RequiredRight.PUBLISH:
                words = NO_KEY_PERMISSION if command.needs is RequiredRight.KEYS else NO_CHANNEL_PERMISSION
            raise CommandError(f"ERR ACL failure in script: {words}: user {rights.user} may not {forbidden}")
        return command

    def _may_call(self, arguments: list[bytes]) -> object:
        """Runs `redis.acl_check_cmd`."""
        self._view.meter.count_scan(len(arguments) // WORK_UNIT_ARGUMENTS * WORK_UNIT_BYTES)
        try:
            command = self._table.find(arguments)
            return int(self._rights is None or not _forbidden(self._rights, command, arguments))
        except WrongArity:
            return int(self._rights is None)
        except CommandError:
            return CommandError("ERR Invalid command passed to redis.acl_check_cmd()")


def _forbidden(rights: KeyRights, command: RedisCommand, arguments: list[bytes]) -> str:
    """Returns "" if `rights` allow the call, and otherwise words that complete "user NAME may not ..."."""
    if command.needs is RequiredRight.KEYS:
        return rights.forbidden_on_keys(command, arguments, command.keys(arguments))
    if command.needs is RequiredRight.PUBLISH:
        _, channel, _ = arguments
        return rights.forbidden_on_channel(channel)
    if command.needs is RequiredRight.FLUSH_DATABASE:
        return forbidden_flush(rights.namespace, rights.writable, granted=rights.flush_granted)
    return "" if command.needs is RequiredRight.USER or command.lists_keys else "run this command in a script"


def _sha1_in_steps(data: bytes, meter: CostMeter) -> Steps:
    """Runs `redis.sha1hex`."""
    digest = hashlib.sha1(usedforsecurity=False)
    meter.count_scan(len(data))
    for at in range(0, len(data), PAUSE_BYTES):
        if at:
            yield
        digest.update(data[at : at + PAUSE_BYTES])
    return digest.hexdigest().encode()
