"""The commands that run scripts and functions, and those on the script cache: EVAL, EVALSHA, FCALL and SCRIPT.

The client's node caches the scripts and turns EVALSHA into EVAL, so it can always give a leader the source. There
`ScriptRunner` runs it.

SCRIPT LOAD and SCRIPT FLUSH go to all nodes, because behind a load balancer the following EVALSHA may reach any of
them.

Each user has its own part of the cache and its own Lua process.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.errors import BatchTooLarge, RaftCacheError
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.rpcs import FLUSH_SCRIPTS, LOAD_SCRIPT
from raftcache.gateway.redis.state.broadcast import Broadcast
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.redis.lua.interpreter import LuaInterpreter, ScriptRun
from raftcache.redis.protocol.replies import CommandError, EncodedReply, is_error, keyword
from raftcache.redis.runtime.command_table import (
    STEP_ARGUMENTS_MAX,
    CommandCall,
    CommandTable,
    RedisCommand,
    RequiredRight,
)
from raftcache.redis.runtime.pacing import DeferredReply
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import OPTIONS, STRING, STRINGS, ArgumentReader, fixed, parse_integer
from raftcache.redis.scripting.runner import ScriptRunner, check_key_count
from raftcache.redis.scripting.script_cache import ScriptCache, sha1_hex
from raftcache.redis.scripting.sources import parse_script

_NOSCRIPT: Final = "NOSCRIPT No matching script. Please use EVAL."


class ScriptCommands:
    """Implements EVAL, EVALSHA, FCALL and SCRIPT for one node."""

    def __init__(
        self, env: RedisEnv, table: CommandTable, cache: ScriptCache, interpreter: LuaInterpreter, runner: ScriptRunner
    ) -> None:
        self._table = table
        self._cache = cache
        self._interpreter = interpreter
        self._runner = runner
        self._loads = Broadcast(env.node, LOAD_SCRIPT, lambda request: cache.add(request[0], request[1]))
        self._flushes = Broadcast(env.node, FLUSH_SCRIPTS, self._cache.flush)

    def commands(self) -> list[RedisCommand]:
        writing, reading = "noscript stale may_replicate movablekeys", "readonly noscript stale movablekeys"
        script = STRING.checked(_check_source)
        commands: list[RedisCommand] = [
            gateway_command(
                "script|load", "noscript stale", script, self._load, RequiredRight.SCRIPTS, on_accepted=_note_script
            ),
            gateway_command("script|exists", "noscript", STRINGS, self._exists, RequiredRight.SCRIPTS),
            gateway_command(
                "script|flush", "noscript", OPTIONS, self._flush, RequiredRight.SCRIPTS, on_accepted=_note_flush
            ),
        ]
        for suffix, flags, may_write in [("", writing, True), ("_ro", reading, False)]:
            commands += [
                gateway_command(
                    f"eval{suffix}",
                    flags,
                    (script + STRING + STRINGS.at_least(0) + fixed(may_write=may_write)).with_keys(_eval_keys),
                    run=self._runner.eval,
                    needs=RequiredRight.EVAL,
                    on_accepted=self._cache_eval,
                ),
                gateway_command(
                    f"evalsha{suffix}",
                    flags,
                    (STRING + STRING + STRINGS.at_least(0) + fixed(may_write=may_write)).with_keys(_eval_keys),
                    run=_noscript,
                    needs=RequiredRight.EVAL,
                    rewrite=self._evalsha_to_eval,
                ),
                RedisCommand(
                    f"fcall{suffix}",
                    flags,
                    (STRING + STRING + STRINGS.at_least(0) + fixed(may_write=may_write)).with_keys(_fcall_keys),
                    self._runner.fcall,
                    needs=RequiredRight.EVAL,
                ),
            ]
        return commands

    def _cache_eval(
        self, client: RedisClient, source: bytes, key_count: bytes, inputs: list[bytes], may_write: bool
    ) -> None:
        """Caches the script of an EVAL on the client's node, for later EVALSHAs of its user."""
        self._cache.add(_user_of(client), source)
        if client.transaction.flushes_scripts:
            _note_script(client, source)

    def _evalsha_to_eval(
        self, client: RedisClient, sha: bytes, key_count: bytes, inputs: list[bytes], may_write: bool
    ) -> list[bytes]:
        """Returns the arguments of the EVAL that an EVALSHA stands for, with the source from the cache. Inside MULTI,
        the arguments for an uncached script are returned unchanged, so that EXEC reports the error.

        Raises: `CommandError` (NOSCRIPT) for an uncached script outside MULTI, or `PermissionDenied` if the user could
        not run that script anyway.
        """
        name = keyword(sha).lower()
        transaction = client.transaction
        source = transaction.scripts.get(name)
        if source is None and not transaction.flushes_scripts:
            source = self._cache.get(_user_of(client), name)
        if source is not None:
            return [b"EVAL" if may_write else b"EVAL_RO", source, key_count, *inputs]
        arguments = [b"EVALSHA" if may_write else b"EVALSHA_RO", sha, key_count, *inputs]
        if transaction.open:
            # The error belongs among the replies of EXEC.
            return arguments
        # Redis checks the number of keys first, if the name can be a SHA-1.
        keys = _eval_keys(sha, key_count, inputs, may_write)[:STEP_ARGUMENTS_MAX] if len(name) == 40 else []
        client.access.require(CommandCall(self._table.find(arguments), arguments, keys), client.namespace)
        raise CommandError(_NOSCRIPT)

    def _load(self, client: RedisClient, source: bytes) -> object:
        """Runs SCRIPT LOAD: checks that the script compiles, caches it on all nodes, and replies with its SHA-1."""
        user = _user_of(client)
        request = [parse_script(source).code]
        deadline_ns = client.env.next_deadline_ns()
        on_compiled = partial(self._on_compiled, user, source)
        return DeferredReply(
            lambda done: self._interpreter.run(
                ScriptRun(request, client.id, deadline_ns, lambda _: [], partial(on_compiled, done), user)
            )
        )

    def _on_compiled(
        self, user: int, source: bytes, done: Callable[[object], None], outcome: EncodedReply | RaftCacheError
    ) -> None:
        if not isinstance(outcome, EncodedReply) or is_error(outcome.data):
            done(outcome)
            return
        try:
            self._loads.send((user, source), lambda _: done(sha1_hex(source)))
        except RaftCacheError as error:
            done(error)

    def _exists(self, client: RedisClient, names: list[bytes]) -> object:
        """Runs SCRIPT EXISTS. Returns 1 for each SHA-1 that this node has cached for the user, and otherwise 0."""
        user = _user_of(client)
        return [int(self._cache.get(user, keyword(name).lower()) is not None) for name in names]

    def _flush(self, client: RedisClient, options: ArgumentReader) -> object:
        """Runs SCRIPT FLUSH, which removes the user's scripts from the caches of all nodes."""
        options.accept_any((b"SYNC", b"ASYNC"))
        options.finish("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
        return DeferredReply(lambda done: self._flushes.send(_user_of(client), lambda _: done("OK")))


def _note_script(client: RedisClient, source: bytes) -> None:
    """Notes a script that a queued command will cache, because a later EVALSHA needs it when it is queued."""
    if client.transaction.open:
        client.transaction.scripts[sha1_hex(source)] = source


def _note_flush(client: RedisClient, options: ArgumentReader) -> None:
    """Hides the cached scripts from the EVALSHAs that follow a valid SCRIPT FLUSH inside MULTI."""
    options.accept_any((b"SYNC", b"ASYNC"))
    if client.transaction.open and not options.left():
        client.transaction.scripts, client.transaction.flushes_scripts = {}, True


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
    check_key_count(count, inputs)
    return [key for key in paced(inputs[:count]) if key]


def _fcall_keys(function: bytes, key_count: bytes, inputs: list[bytes], may_write: bool) -> list[bytes]:
    """Returns the keys of an FCALL, or none if their number is invalid. As in Redis, a missing function is reported first."""
    try:
        return _eval_keys(function, key_count, inputs, may_write)
    except CommandError:
        return []
