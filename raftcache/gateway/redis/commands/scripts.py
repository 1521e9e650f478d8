"""The scripting commands: EVAL, EVALSHA and SCRIPT.

The client's node caches the scripts and turns EVALSHA into EVAL, so it can always give a leader the source. At the
slot's leader, a script is one command of a `LeaderCall`: the `LuaInterpreter` runs it, and its `redis.call`s run on a
`SlotView`. Only their effect enters the log. A script first gets a speculative run, together with the scripts that
follow it in its batch (see `lua.speculation`).

A refusal that Redis does not have ends the script without effect, even inside `redis.pcall`.

SCRIPT LOAD and SCRIPT FLUSH go to all nodes, because behind a load balancer the following EVALSHA may reach any of
them.

Each user has its own part of the cache and its own Lua process. A script can use the keys and channels that its user can
use, whether it has declared them or not.
"""

import hashlib
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftcache.clock import NS_PER_MS
from raftcache.config.settings import LimitsSection, RedisSection
from raftcache.errors import BatchTooLarge, NotCached, RaftCacheError
from raftcache.gateway.redis.commands.unsupported import UNSUPPORTED
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import (
    STEP_ARGUMENTS_MAX,
    CommandCall,
    CommandTable,
    DeferredReply,
    RedisCommand,
    RequiredRight,
    SteppedReply,
    Steps,
)
from raftcache.gateway.redis.execution.key_rights import UNCHECKED, KeyRights, decode_key_rights
from raftcache.gateway.redis.execution.leader_call import LeaderCall
from raftcache.gateway.redis.execution.limits import PAUSE_BYTES, WORK_UNIT_BYTES, CostMeter
from raftcache.gateway.redis.execution.lookahead import NOT_RUN, Lookahead, Mispredicted, Transcript
from raftcache.gateway.redis.execution.pausing import paced
from raftcache.gateway.redis.execution.slot_view import SlotView
from raftcache.gateway.redis.execution.syntax import (
    NO_ARGUMENTS,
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
    UnknownCommand,
    WrongArity,
    is_error,
    keyword,
    refusal,
    text,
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
WORK_UNIT_ARGUMENTS: Final = 8
"""So many arguments of a `redis.call` count as a unit of work. Unlike a client's arguments, no other limit sums them."""
SCRIPTS_CPU_LIMITS: Final = 180
"""A call starts no script after this many times `redis.script_cpu_ms`, or the default if that is more. That is about as
long as one script may take, and the call holds up its slot meanwhile.
"""

_NOSCRIPT: Final = "NOSCRIPT No matching script. Please use EVAL."
_FLAGS: Final[list[bytes]] = [b"", b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"]


class _ScriptBridge:
    """Answers the requests of one running script, above all its `redis.call`s, which it runs on a `SlotView`."""

    def __init__(
        self, table: CommandTable, view: SlotView, source: bytes, name: bytes, rights: KeyRights | None, *, writes: bool
    ) -> None:
        """`rights` are those of the script's user, or None while access control is off."""
        self._table = table
        self._view = view
        self._source = source
        self._name = name
        self._rights = rights
        self._writes = writes
        self._outcome: EncodedReply | RaftCacheError | None = None
        """The refusal, or the error of a posted call, that has ended the script. Whatever it does later is ignored."""
        self._steps: SteppedReply | None = None
        """The long command that the script has called and that has paused, or None."""

    def end(self, done: Callable[[object], None], outcome: EncodedReply | RaftCacheError) -> None:
        """Passes the script's `outcome` to `done`, unless the script has ended earlier."""
        done(self._outcome or outcome)

    def is_suspended(self) -> bool:
        """Returns whether the command that the script has called waits for the disk."""
        return self._view.is_suspended

    def respond(self, request: list[bytes]) -> list[bytes] | None:
        """Implements `ScriptRun.respond`. `missing` reports a feature that the sandbox lacks."""
        kind = request[0]
        if kind == b"missing":
            self._outcome = self._outcome or refusal(f"ERR raftcache does not support {text(request[1])} in a script")
        if self._outcome is not None:
            return []
        if kind == b"source":
            return [_parse_shebang(self._source)[0]]
        if kind == b"name":
            return [self._name]
        try:
            if kind == b"sha1":
                digest = self._step(self._steps or SteppedReply(_sha1_in_steps(request[1], self._view.meter)))
                return [digest] if isinstance(digest, bytes) else None
            protocol = 3 if request[1] == b"3" else 2
            reply = self._call(request[2:], protocol) if self._steps is None else self._step(self._steps)
            if self._steps is not None:
                return None
            data = self._view.meter.encode(reply, protocol, kept=False)
        except RaftCacheError as refused:
            # The traceback would keep the command's memory in a reference cycle.
            self._outcome = refused.with_traceback(None)
            return []
        if kind == b"post" and is_error(data):
            line = int.from_bytes(request[1][:4], "little")
            self._outcome = EncodedReply(b"%b script: %b, on @user_script:%d.\r\n" % (data[:-2], self._name, line))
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
            self._check(arguments)
            self._table.on_script_command(self._view, arguments)
            reply = self._table.run(self._view, arguments)
        except CommandError as error:
            return error
        return self._step(reply) if isinstance(reply, SteppedReply) else reply

    def _step(self, steps: SteppedReply) -> object:
        """Runs one step of a long command, and keeps it in `_steps` if it pauses again."""
        self._steps = None
        reply = steps.step()
        self._steps = steps if reply is steps else None
        return reply

    def _check(self, arguments: list[bytes]) -> None:
        """Checks that the script may call this command on these keys.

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
        if self._rights is not None and command.run is not None:
            self._check_rights(self._rights, command, arguments)

    def _check_rights(self, rights: KeyRights, command: RedisCommand[Any], arguments: list[bytes]) -> None:
        """Raises `CommandError`, which names the user and the missing right, unless `rights` allow the call."""
        if command.needs is RequiredRight.KEYS:
            what = "access at least one of the keys mentioned in the command arguments"
            forbidden = rights.forbidden_on_keys(command, arguments, command.keys(arguments))
        elif command.needs is RequiredRight.PUBLISH:
            what = "publish to the channel mentioned in the command"
            _, channel, _ = arguments
            forbidden = rights.forbidden_on_channel(channel)
        else:
            what = "run this command or subcommand"
            forbidden = (
                "" if command.needs is RequiredRight.USER or command.lists_keys else "run this command in a script"
            )
        if forbidden:
            self._view.forbidden = forbidden
            raise CommandError(
                f"ERR The user executing the script can't {what}: user {rights.user} may not {forbidden}"
            )


class ScriptCommands:
    """Implements EVAL, EVALSHA and SCRIPT for one node."""

    def __init__(
        self,
        env: RedisEnv,
        cache: ScriptCache,
        interpreter: LuaInterpreter,
        speculator: Speculator,
        table: CommandTable,
    ) -> None:
        self._interpreter = interpreter
        self._speculator = speculator
        self._table = table
        self._cache = cache
        self._clock = env.gateway.clock
        self._scripts_ms_max = SCRIPTS_CPU_LIMITS * max(env.settings.script_cpu_ms, RedisSection().script_cpu_ms)
        self._decoded_rights: dict[bytes, KeyRights] = {}
        """A cache of the rights that other nodes have recently sent along with scripts, by their encoding."""
        self._loads = Broadcast(env.node, LOAD_SCRIPT, lambda request: cache.add(request[0], request[1]))
        self._flushes = Broadcast(env.node, FLUSH_SCRIPTS, self._cache.flush)

    def commands(self) -> list[RedisCommand[RedisClient]]:
        """Returns the definitions of the scripting commands for the command table."""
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
            RedisCommand("script|kill", "noscript", NO_ARGUMENTS, serve=_kill, needs=RequiredRight.SCRIPTS),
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
            ]
        return commands

    def _eval(self, view: SlotView, source: bytes, key_count: bytes, inputs: list[bytes], may_write: bool) -> object:
        """Runs EVAL or EVAL_RO at the slot's leader, on the keys of `view`.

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
        code, flags = _parse_shebang(source)
        lookahead = view.lookahead
        transcript: Transcript | None = None
        if view.may_suspend:
            lookahead.transcripts.clear()  # Only an ordinary run can wait.
        elif lookahead.transcripts and lookahead.transcripts[0][0] is view.call.commands[view.position]:
            transcript = lookahead.transcripts.popleft()[1]
        elif lookahead.speculates and (speculative := self._speculate(view, code)) is not None:
            return speculative
        writes = may_write and b"no-writes" not in flags
        name = self._cache.name_of(view.call.user, source)
        bridge = _ScriptBridge(self._table, view, source, name, self._rights_of(view.call), writes=writes)
        if transcript is None:
            self._speculator.count_ordinary_run(view.call.owner(), code)
            inputs[:0] = [b"", b"named", name, b"%d" % view.call.protocol, key_count]  # A copy could take 20 ms.
            return DeferredReply(partial(self._start_script, bridge, view.call, inputs))
        if bridge.replay(transcript):
            return EncodedReply(transcript.result)
        self._speculator.back_off(view.call.owner(), code)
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
        self, bridge: _ScriptBridge, call: LeaderCall, request: list[bytes], done: Callable[[object], None]
    ) -> None:
        """Starts an ordinary run of a script. `request` is its first message to the Lua process."""
        end = partial(bridge.end, done)
        script = ScriptRun(
            request, call.sender, call.deadline_ns, bridge.respond, end, call.owner(), bridge.is_suspended
        )
        self._interpreter.run(script)

    def _speculate(self, view: SlotView, code: bytes) -> DeferredReply | None:
        """Returns a deferred reply that speculatively runs `code` and the scripts directly after it, if it may."""
        if not self._speculator.accepts(view.call.owner(), code):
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
            command = self._table.find(arguments)
            # An EVALSHA that was not rewritten has no source.
            if command.needs is not RequiredRight.EVAL or command.rewrite is not None:
                return False
            _, source, *counted_inputs = arguments
            code, keys = _parse_shebang(source)[0], command.keys(arguments)
        except CommandError:
            return False
        if size > SCRIPT_BYTES_MAX or not self._speculator.accepts(view.call.owner(), code):
            return False
        for key in keys:
            if key not in group.keys:
                item = view.peek(key, VALUE_BYTES_MAX)
                if item is not None and (item.value_type is not ValueType.STRING or len(item.value) > VALUE_BYTES_MAX):
                    self._speculator.back_off(view.call.owner(), code)
                    return False
                group.add_key(key, None if item is None else item.value, 0 if item is None else item.expiry.left_ms)
        group.add_script([code, b"3" if protocol == 3 else b"2", *counted_inputs], size)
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
        client.access.require(CommandCall(self._table.find(arguments), arguments, keys), client.namespace)
        raise CommandError(_NOSCRIPT)

    def _load(self, client: RedisClient, source: bytes) -> object:
        """Runs SCRIPT LOAD: checks that the script compiles, caches it on all nodes, and replies with its SHA-1."""
        user = _user_of(client)
        request = [_parse_shebang(source)[0]]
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


def _sha1_in_steps(data: bytes, meter: CostMeter) -> Steps:
    """Runs `redis.sha1hex`."""
    digest = hashlib.sha1(usedforsecurity=False)
    meter.count_scan(len(data))
    for at in range(0, len(data), PAUSE_BYTES):
        if at:
            yield
        digest.update(data[at : at + PAUSE_BYTES])
    return digest.hexdigest().encode()


def _user_of(client: RedisClient) -> int:
    return client.access.permissions.user_id


def _check_source(source: bytes, limits: LimitsSection) -> None:
    if len(source) > (bytes_max := limits.transaction_bytes_max):
        raise BatchTooLarge(f"the script has {len(source)} bytes; limits.transaction_bytes_max allows {bytes_max}")


def _noscript(view: SlotView, sha: bytes, key_count: bytes, inputs: list[bytes], may_write: bool) -> object:
    """Raises NOSCRIPT. An EVALSHA reaches the leader only if the client's node did not have its script."""
    raise CommandError(_NOSCRIPT)


def _kill(client: RedisClient) -> object:
    """Runs SCRIPT KILL, which always fails with NOTBUSY, because scripts are stopped by their CPU limit instead."""
    raise CommandError("NOTBUSY No scripts in execution right now.")


def _eval_keys(script: bytes, key_count: bytes, inputs: list[bytes], may_write: bool) -> list[bytes]:
    """Returns the keys that an EVAL or EVALSHA declares, without empty strings, which some libraries send as
    placeholders. Raises: `CommandError` if their number is invalid.
    """
    count = parse_integer(key_count)
    if count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    if count > len(inputs):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    return [key for key in paced(inputs[:count]) if key]


def _parse_shebang(source: bytes) -> tuple[bytes, list[bytes]]:
    """Returns a script's code without a first line such as `#!lua flags=a,b`, and the flags of that line.

    Raises: `CommandError` if the line is invalid.
    """
    if not source.startswith(b"#!"):
        return source, []
    line, newline, code = source.partition(b"\n")
    if not newline or len(line) > 1024:
        raise CommandError("ERR Invalid script shebang")
    engine, *options = line.split()
    if engine != b"#!lua":
        raise CommandError(f"ERR Unexpected engine in script shebang: {text(engine)}")
    flags: list[bytes] = []
    for option in options:
        if not option.startswith(b"flags="):
            raise CommandError(f"ERR Unknown lua shebang option: {text(option)}")
        flags += option.removeprefix(b"flags=").split(b",")
    for flag in flags:
        if flag not in _FLAGS:
            raise CommandError(f"ERR Unexpected flag in script shebang: {text(flag)}")
    return newline + code, flags
