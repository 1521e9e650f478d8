"""Runs EVAL and FCALL at a replica.

A script is one command of a `LeaderCall`. The `LuaInterpreter` runs it, and its `redis.call`s run on the call's
`SlotView`, so only their effect enters the log. A script first gets a speculative run, together with the scripts that
follow it in its batch (see `lua.speculation`). If that is impossible or proves wrong, it gets an ordinary run.

An EVAL brings its source along. For an FCALL, the node finds the code in its own cluster metadata.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.config.settings import RedisSection
from raftcache.errors import NotCached, Unavailable
from raftcache.redis.lua.interpreter import LuaInterpreter, ScriptRun
from raftcache.redis.lua.speculation import (
    MESSAGE_BYTES,
    SCRIPT_BYTES_MAX,
    SCRIPT_PARTS_MAX,
    SCRIPTS_MAX,
    VALUE_BYTES_MAX,
    ScriptGroup,
    Speculator,
)
from raftcache.redis.protocol.replies import CommandError, EncodedReply, keyword, refusal
from raftcache.redis.runtime.command_table import RequiredRight
from raftcache.redis.runtime.env import ExecutionEnv
from raftcache.redis.runtime.key_rights import UNCHECKED, KeyRights, decode_key_rights
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.redis.runtime.lookahead import NOT_RUN, Lookahead, Mispredicted, Transcript
from raftcache.redis.runtime.pacing import DeferredReply
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import parse_integer
from raftcache.redis.scripting.bridge import ScriptBridge, ScriptContext
from raftcache.redis.scripting.script_cache import ScriptCache
from raftcache.redis.scripting.sources import FunctionIndex, Script, parse_script
from raftcache.statemachine.model.results import ValueType

RIGHTS_CACHED_MAX: Final = 256
"""The most decoded `KeyRights` that a leader caches. Beyond that, all are forgotten."""
CACHED_RIGHTS_BYTES_MAX: Final = 16 << 10
"""The maximum encoded size of `KeyRights` that are cached. Larger rights are decoded again for each script."""
SCRIPTS_CPU_LIMITS: Final = 180
"""A call starts no script after this many times `redis.script_cpu_ms`, or the default if that is more. That is about as
long as one script may take, and the call holds up its slot meanwhile.
"""


class ScriptRunner:
    """Runs the scripts and functions of all leader calls at one node."""

    def __init__(
        self,
        env: ExecutionEnv,
        cache: ScriptCache,
        interpreter: LuaInterpreter,
        speculator: Speculator,
        context: ScriptContext,
    ) -> None:
        self._interpreter = interpreter
        self._speculator = speculator
        self._context = context
        self._functions = FunctionIndex({})
        self._cache = cache
        self._clock = env.clock
        self._scripts_ms_max = SCRIPTS_CPU_LIMITS * max(env.settings.script_cpu_ms, RedisSection().script_cpu_ms)
        self._decoded_rights: dict[bytes, KeyRights] = {}
        """A cache of the rights that other nodes have recently sent along with scripts, by their encoding."""

    def eval(self, view: SlotView, source: bytes, key_count: bytes, inputs: list[bytes], may_write: bool) -> object:
        """Runs EVAL, or without `may_write` EVAL_RO. `inputs` are the keys, followed by the other arguments."""
        name = self._cache.name_of(view.call.user, source)
        return self._run(view, parse_script(source), name, key_count, inputs, may_write)

    def fcall(self, view: SlotView, name: bytes, key_count: bytes, inputs: list[bytes], may_write: bool) -> object:
        """Like `eval`, for FCALL and FCALL_RO."""
        script = self._find_function(view, name, key_count, inputs)
        return self._run(view, script, script.function, key_count, inputs, may_write)

    def _find_function(self, view: SlotView, name: bytes, key_count: bytes, inputs: list[bytes]) -> Script:
        """Returns the function of a valid FCALL. Raises: `CommandError`; `Unavailable` if this node's libraries are old."""
        libraries = view.metadata().libraries
        if libraries is not self._functions.libraries:
            self._functions = FunctionIndex(libraries)
        script = self._functions.find(view.call.user, name)
        check_key_count(parse_integer(key_count, "ERR Bad number of keys provided"), inputs)
        return script

    def _run(
        self, view: SlotView, script: Script, name: bytes, key_count: bytes, inputs: list[bytes], may_write: bool
    ) -> object:
        """Runs a script or function on the keys of `view`. Errors refer to it by `name`.

        If the script has already run speculatively, it verifies the transcript and returns the script's reply.
        Otherwise it returns a deferred reply that starts a speculative or an ordinary run.

        Raises: `Mispredicted` if the transcript has a wrong prediction; `InvalidRequest`.
        """
        now_ns, ms_max = self._clock.monotonic_ns(), self._scripts_ms_max
        view.meter.first_script_ns = view.meter.first_script_ns or now_ns
        if now_ns - view.meter.first_script_ns > ms_max * NS_PER_MS:
            raise refusal(
                f"ERR the scripts of the MULTI took over {ms_max} ms, and had no effect (redis.script_cpu_ms)"
            )
        flags = script.flags
        is_read_only = flags is not None and b"no-writes" in flags
        if not (may_write or flags is None or is_read_only):
            raise CommandError("ERR Can not execute a script with write flag using *_ro command.")
        lookahead = view.batch.lookahead
        transcript: Transcript | None = None
        if view.may_suspend:
            lookahead.transcripts.clear()  # Only an ordinary run can wait.
        elif lookahead.transcripts and lookahead.transcripts[0][0] is view.call.commands[view.position]:
            transcript = lookahead.transcripts.popleft()[1]
        elif lookahead.speculates and (speculative := self._speculate(view, script.key)) is not None:
            return speculative
        writes = may_write and not is_read_only
        bridge = ScriptBridge(self._context, view, script, name, self._rights_of(view.call), writes=writes)
        if transcript is None:
            self._speculator.count_ordinary_run(view.call.owner(), script.key)
            head = [b"", b"named", script.key if script.function else name, script.mode(view.call.protocol), key_count]
            inputs[:0] = head  # A copy could take 20 ms.
            return DeferredReply(partial(self._start_script, bridge, view, inputs))
        if bridge.replay(transcript):
            return EncodedReply(transcript.result)
        self._speculator.back_off(view.call.owner(), script.key)
        lookahead.speculates = False
        lookahead.transcripts.clear()
        raise Mispredicted

    def _rights_of(self, call: LeaderCall) -> KeyRights | None:
        """Returns the decoded rights of the user of `call`, or None if access control is off."""
        if call.rights == UNCHECKED:
            return None
        rights = self._decoded_rights.get(call.rights)
        if rights is None:
            rights = decode_key_rights(call.rights)
            if len(self._decoded_rights) >= RIGHTS_CACHED_MAX:
                self._decoded_rights.clear()
            if len(call.rights) <= CACHED_RIGHTS_BYTES_MAX:
                self._decoded_rights[call.rights] = rights
        return rights

    def _start_script(
        self, bridge: ScriptBridge, view: SlotView, request: list[bytes], done: Callable[[object], None]
    ) -> None:
        """Starts an ordinary run of a script. `request` is its first message to the Lua process."""
        call, end = view.call, partial(bridge.end, done)
        script = ScriptRun(
            request, call.sender, call.deadline_ns, bridge.respond, end, call.owner(), bridge.is_suspended
        )
        script.command = call.commands[view.position]
        self._interpreter.run(script)

    def _speculate(self, view: SlotView, key: bytes) -> DeferredReply | None:
        """Returns a deferred reply that speculatively runs the script `key` and those directly after it, if it may."""
        if not self._speculator.accepts(view.call.owner(), key):
            return None
        group = ScriptGroup(view.call.owner(), view.call.deadline_ns)
        scripts: list[list[bytes]] = []
        most = max(1, SCRIPTS_MAX >> min(view.batch.lookahead.given_up, 16))
        for arguments, protocol in view.batch.lookahead.commands_from(view.call, view.position, most):
            try:
                if group.size >= MESSAGE_BYTES or not self._add_to_group(group, view, arguments, protocol):
                    break
            except NotCached:
                if not scripts:
                    raise
                break
            scripts.append(arguments)
        return DeferredReply(partial(self._start_group, group, view.batch.lookahead, scripts)) if scripts else None

    def _add_to_group(self, group: ScriptGroup, view: SlotView, arguments: list[bytes], protocol: int) -> bool:
        """Adds a command and its keys' values to `group` if it can run speculatively, and returns whether it can."""
        if len(arguments) > 3 + SCRIPT_PARTS_MAX:
            return False
        size = 0
        for argument in arguments:
            size += len(argument)
        try:
            command = self._context.table.find(arguments)
            # An EVALSHA that was not rewritten has no source.
            if command.needs is not RequiredRight.EVAL or command.handler.rewrite is not None:
                return False
            called, named, key_count, *inputs = arguments
            is_function, keys = keyword(called).startswith(b"FCALL"), command.keys(arguments)
            script = self._find_function(view, named, key_count, inputs) if is_function else parse_script(named)
        except (CommandError, Unavailable):
            return False
        if size > SCRIPT_BYTES_MAX or not self._speculator.accepts(view.call.owner(), script.key):
            return False
        for key in keys:
            if key not in group.keys:
                item = view.peek(key, VALUE_BYTES_MAX)
                if item is not None and (item.value_type is not ValueType.STRING or len(item.value) > VALUE_BYTES_MAX):
                    self._speculator.back_off(view.call.owner(), script.key)
                    return False
                group.add_key(key, None if item is None else item.value, 0 if item is None else item.expiry.left_ms)
        group.add_script([script.key, script.mode(protocol), key_count, *inputs], size)
        return True

    def _start_group(
        self, group: ScriptGroup, lookahead: Lookahead, scripts: list[list[bytes]], done: Callable[[object], None]
    ) -> None:
        """Runs `group`, whose commands are `scripts`. `done` gets `NOT_RUN` once `lookahead` has their transcripts."""

        def on_transcripts(transcripts: list[Transcript]) -> None:
            lookahead.transcripts.clear()
            if len(transcripts) < len(scripts):
                lookahead.given_up += 1
            for position, arguments in enumerate(scripts[: len(transcripts) + 1]):
                lookahead.transcripts.append(
                    (arguments, transcripts[position] if position < len(transcripts) else None)
                )
            done(NOT_RUN)

        self._speculator.add(group, on_transcripts)


def check_key_count(count: int, inputs: list[bytes]) -> None:
    """Raises `CommandError` unless the first `count` of `inputs` can be keys."""
    if count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    if count > len(inputs):
        raise CommandError("ERR Number of keys can't be greater than number of args")
