"""The commands that run scripts and functions, and those on the script cache: EVAL, EVALSHA, FCALL and SCRIPT.

The client's node caches the scripts and turns EVALSHA into EVAL, so it can always give a leader the source. At the
slot's leader, a script is one command of a `LeaderCall`: the `LuaInterpreter` runs it, and its `redis.call`s run on a
`SlotView`. Only their effect enters the log. A script first gets a speculative run, together with the scripts that
follow it in its batch (see `lua.speculation`). FCALL takes the same path, but the node that runs it finds the code in its
own cluster metadata (see `functions`).

SCRIPT LOAD and SCRIPT FLUSH go to all nodes, because behind a load balancer the following EVALSHA may reach any of
them.

Each user has its own part of the cache and its own Lua process.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.config.settings import LimitsSection, RedisSection
from raftcache.errors import BatchTooLarge, NotCached, RaftCacheError, Unavailable
from raftcache.gateway.redis.commands.scripting.bridge import ScriptBridge, ScriptContext
from raftcache.gateway.redis.commands.scripting.sources import FunctionIndex, Script, parse_script
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import (
    STEP_ARGUMENTS_MAX,
    CommandCall,
    DeferredReply,
    RedisCommand,
    RequiredRight,
)
from raftcache.gateway.redis.execution.key_rights import UNCHECKED, KeyRights, decode_key_rights
from raftcache.gateway.redis.execution.leader_call import LeaderCall
from raftcache.gateway.redis.execution.lookahead import NOT_RUN, Lookahead, Mispredicted, Transcript
from raftcache.gateway.redis.execution.pausing import paced
from raftcache.gateway.redis.execution.slot_view import SlotView
from raftcache.gateway.redis.execution.syntax import (
    OPTIONS,
    STRING,
    STRINGS,
    ArgumentReader,
    fixed,
    parse_integer,
)
from raftcache.gateway.redis.lua.interpreter import LuaInterpreter, ScriptRun
from raftcache.gateway.redis.lua.speculation import (
    MESSAGE_BYTES,
    SCRIPT_BYTES_MAX,
    SCRIPT_PARTS_MAX,
    SCRIPTS_MAX,
    VALUE_BYTES_MAX,
    ScriptGroup,
    Speculator,
)
from raftcache.gateway.redis.protocol.replies import (
    CommandError,
    EncodedReply,
    is_error,
    keyword,
    refusal,
)
from raftcache.gateway.redis.protocol.rpcs import FLUSH_SCRIPTS, LOAD_SCRIPT
from raftcache.gateway.redis.state.broadcast import Broadcast
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.script_cache import ScriptCache, sha1_hex
from raftcache.statemachine.model.results import ValueType

RIGHTS_CACHED_MAX: Final = 256
"""The most decoded `KeyRights` that a leader caches. Beyond that, all are forgotten."""
CACHED_RIGHTS_BYTES_MAX: Final = 16 << 10
"""The maximum encoded size of `KeyRights` that are cached. Larger rights are decoded again for each script."""
SCRIPTS_CPU_LIMITS: Final = 180
"""A call starts no script after this many times `redis.script_cpu_ms`, or the default if that is more. That is about as
long as one script may take, and the call holds up its slot meanwhile.
"""

_NOSCRIPT: Final = "NOSCRIPT No matching script. Please use EVAL."


class ScriptCommands:
    """Implements EVAL, EVALSHA, FCALL and SCRIPT for one node."""

    def __init__(
        self,
        env: RedisEnv,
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
        self._clock = env.gateway.clock
        self._scripts_ms_max = SCRIPTS_CPU_LIMITS * max(env.settings.script_cpu_ms, RedisSection().script_cpu_ms)
        self._decoded_rights: dict[bytes, KeyRights] = {}
        """A cache of the rights that other nodes have recently sent along with scripts, by their encoding."""
        self._loads = Broadcast(env.node, LOAD_SCRIPT, lambda request: cache.add(request[0], request[1]))
        self._flushes = Broadcast(env.node, FLUSH_SCRIPTS, self._cache.flush)

    def commands(self) -> list[RedisCommand[RedisClient]]:
        writing, reading = "noscript stale may_replicate movablekeys", "readonly noscript stale movablekeys"
        script = STRING.checked(_check_source)
        commands: list[RedisCommand[RedisClient]] = [
            RedisCommand(
                "script|load",
                "noscript stale",
                script,
                on_accepted=self._cache_load,
                serve=self._load,
                needs=RequiredRight.SCRIPTS,
            ),
            RedisCommand("script|exists", "noscript", STRINGS, serve=self._exists, needs=RequiredRight.SCRIPTS),
            RedisCommand("script|flush", "noscript", OPTIONS, serve=self._flush, needs=RequiredRight.SCRIPTS),
        ]
        for suffix, flags, may_write in [("", writing, True), ("_ro", reading, False)]:
            commands += [
                RedisCommand(
                    f"eval{suffix}",
                    flags,
                    script + STRING + STRINGS.at_least(0) + fixed(may_write=may_write),
                    self._eval,
                    find_keys=_eval_keys,
                    on_accepted=self._cache_eval,
                    needs=RequiredRight.EVAL,
                ),
                RedisCommand(
                    f"evalsha{suffix}",
                    flags,
                    STRING + STRING + STRINGS.at_least(0) + fixed(may_write=may_write),
                    _noscript,
                    find_keys=_eval_keys,
                    rewrite=self._evalsha_to_eval,
                    needs=RequiredRight.EVAL,
                ),
                RedisCommand(
                    f"fcall{suffix}",
                    flags,
                    STRING + STRING + STRINGS.at_least(0) + fixed(may_write=may_write),
                    self._fcall,
                    find_keys=_fcall_keys,
                    needs=RequiredRight.EVAL,
                ),
            ]
        return commands

    def _eval(self, view: SlotView, source: bytes, key_count: bytes, inputs: list[bytes], may_write: bool) -> object:
        name = self._cache.name_of(view.call.user, source)
        return self._run(view, parse_script(source), name, key_count, inputs, may_write)

    def _fcall(self, view: SlotView, name: bytes, key_count: bytes, inputs: list[bytes], may_write: bool) -> object:
        script = self._find_function(view, name, key_count, inputs)
        return self._run(view, script, script.function, key_count, inputs, may_write)

    def _find_function(self, view: SlotView, name: bytes, key_count: bytes, inputs: list[bytes]) -> Script:
        """Returns the function of a valid FCALL. Raises: `CommandError`; `Unavailable` if this node's libraries are old."""
        libraries = view.metadata().libraries
        if libraries is not self._functions.libraries:
            self._functions = FunctionIndex(libraries)
        script = self._functions.find(view.call.user, name)
        _check_key_count(parse_integer(key_count, "ERR Bad number of keys provided"), inputs)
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
        view.first_script_ns = view.first_script_ns or now_ns
        if now_ns - view.first_script_ns > ms_max * NS_PER_MS:
            raise refusal(
                f"ERR the scripts of the MULTI took over {ms_max} ms, and had no effect (redis.script_cpu_ms)"
            )
        flags = script.flags
        is_read_only = flags is not None and b"no-writes" in flags
        if not (may_write or flags is None or is_read_only):
            raise CommandError("ERR Can not execute a script with write flag using *_ro command.")
        lookahead = view.lookahead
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
        most = max(1, SCRIPTS_MAX >> min(view.lookahead.given_up, 16))
        for arguments, protocol in view.lookahead.commands_from(view.call, view.position, most):
            try:
                if group.size >= MESSAGE_BYTES or not self._add_to_group(group, view, arguments, protocol):
                    break
            except NotCached:
                if not scripts:
                    raise
                break
            scripts.append(arguments)
        return DeferredReply(partial(self._start_group, group, view.lookahead, scripts)) if scripts else None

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
            if command.needs is not RequiredRight.EVAL or command.rewrite is not None:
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

    # --- The script cache ---------------------------------------------------------------------------------------------

    def _cache_eval(
        self, client: RedisClient, source: bytes, key_count: bytes, inputs: list[bytes], may_write: bool
    ) -> None:
        """Caches the script of an EVAL on the client's node, for later EVALSHAs of its user."""
        self._cache.add(_user_of(client), source)

    def _cache_load(self, client: RedisClient, source: bytes) -> None:
        """Caches the script at once inside MULTI, where a later EVALSHA needs it when it is queued."""
        if client.transaction.open:
            self._cache.add(_user_of(client), source)

    def _evalsha_to_eval(
        self, client: RedisClient, sha: bytes, key_count: bytes, inputs: list[bytes], may_write: bool
    ) -> list[bytes]:
        """Returns the arguments of the EVAL that an EVALSHA stands for, with the source from the cache. Inside MULTI,
        the arguments for an uncached script are returned unchanged, so that EXEC reports the error.

        Raises: `CommandError` (NOSCRIPT) for an uncached script outside MULTI, or `PermissionDenied` if the user could
        not run that script anyway.
        """
        name = keyword(sha).lower()
        source = self._cache.get(_user_of(client), name)
        if source is not None:
            return [b"EVAL" if may_write else b"EVAL_RO", source, key_count, *inputs]
        arguments = [b"EVALSHA" if may_write else b"EVALSHA_RO", sha, key_count, *inputs]
        if client.transaction.open:
            # The error belongs among the replies of EXEC.
            return arguments
        # Redis checks the number of keys first, if the name can be a SHA-1.
        keys = _eval_keys(sha, key_count, inputs, may_write)[:STEP_ARGUMENTS_MAX] if len(name) == 40 else []
        client.access.require(CommandCall(self._context.table.find(arguments), arguments, keys), client.namespace)
        raise CommandError(_NOSCRIPT)

    def _load(self, client: RedisClient, source: bytes) -> object:
        """Runs SCRIPT LOAD: checks that the script compiles, caches it on all nodes, and replies with its SHA-1."""
        user = _user_of(client)
        request = [parse_script(source).code]
        deadline_ns = client.env.gateway.clock.monotonic_ns() + client.env.settings.deadline_ns

        def compiled(done: Callable[[object], None], outcome: EncodedReply | RaftCacheError) -> None:
            if not isinstance(outcome, EncodedReply) or is_error(outcome.data):
                done(outcome)
                return
            try:
                self._loads.send((user, source), lambda _: done(sha1_hex(source)))
            except RaftCacheError as error:
                done(error)

        def start(done: Callable[[object], None]) -> None:
            self._interpreter.run(
                ScriptRun(request, client.id, deadline_ns, lambda _: [], partial(compiled, done), user)
            )

        return DeferredReply(start)

    def _exists(self, client: RedisClient, names: list[bytes]) -> object:
        """Runs SCRIPT EXISTS. Returns 1 for each SHA-1 that this node has cached for the user, and otherwise 0."""
        user = _user_of(client)
        return [int(self._cache.get(user, keyword(name).lower()) is not None) for name in names]

    def _flush(self, client: RedisClient, options: ArgumentReader) -> object:
        """Runs SCRIPT FLUSH, which removes the user's scripts from the caches of all nodes."""
        options.accept_any((b"SYNC", b"ASYNC"))
        options.finish("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
        return DeferredReply(lambda done: self._flushes.send(_user_of(client), lambda _: done("OK")))


def _user_of(client: RedisClient) -> int:
    return client.access.permissions.user_id


def _check_source(source: bytes, limits: LimitsSection) -> None:
    if len(source) > (bytes_max := limits.transaction_bytes_max):
        raise BatchTooLarge(f"the script has {len(source)} bytes; limits.transaction_bytes_max allows {bytes_max}")


def _noscript(view: SlotView, sha: bytes, key_count: bytes, inputs: list[bytes], may_write: bool) -> object:
    """Raises NOSCRIPT. An EVALSHA reaches the leader only if the client's node did not have its script."""
    raise CommandError(_NOSCRIPT)


def _eval_keys(script: bytes, key_count: bytes, inputs: list[bytes], may_write: bool) -> list[bytes]:
    """Returns the keys that an EVAL or EVALSHA declares, without empty strings, which some libraries send as
    placeholders. Raises: `CommandError` if their number is invalid.
    """
    count = parse_integer(key_count)
    _check_key_count(count, inputs)
    return [key for key in paced(inputs[:count]) if key]


def _fcall_keys(function: bytes, key_count: bytes, inputs: list[bytes], may_write: bool) -> list[bytes]:
    """Returns the keys of an FCALL, or none if their number is invalid. As in Redis, a missing function is reported first."""
    try:
        return _eval_keys(function, key_count, inputs, may_write)
    except CommandError:
        return []


def _check_key_count(count: int, inputs: list[bytes]) -> None:
    if count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    if count > len(inputs):
        raise CommandError("ERR Number of keys can't be greater than number of args")
