"""Finds and stops running scripts and functions, at whichever node they run: SCRIPT KILL and FUNCTION KILL.

A user sees only its own, and an administrator those of all users. Several may run at once, so a command concerns the one
that has run longest.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.rpcs import KILL_SCRIPT, LIST_RUNNING_SCRIPTS, RunningScript
from raftcache.gateway.redis.state.broadcast import Broadcast
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.slow_log import ARGUMENT_SHOWN_BYTES_MAX, ARGUMENTS_SHOWN_MAX
from raftcache.model.ids import NodeId
from raftcache.redis.lua.interpreter import LuaInterpreter
from raftcache.redis.protocol.replies import CommandError
from raftcache.redis.runtime.command_table import RedisCommand, RequiredRight
from raftcache.redis.runtime.pacing import DeferredReply, Done
from raftcache.redis.runtime.syntax import NO_ARGUMENTS

BUSY_MS: Final = 200
"""A script is killed only once it has run this long, so that no ordinary one is hit by chance."""

_NOTBUSY: Final = "NOTBUSY No scripts in execution right now."

OnFound = Callable[[list[tuple[NodeId, RunningScript]]], None]


class RunningScripts:
    """Asks all nodes about their running scripts, and answers for this node."""

    def __init__(self, env: RedisEnv, interpreter: LuaInterpreter) -> None:
        self._env = env
        self._interpreter = interpreter
        self._lists = Broadcast(env.node, LIST_RUNNING_SCRIPTS, self._list)
        env.rpc.serve(KILL_SCRIPT, interpreter.kill)

    def commands(self) -> list[RedisCommand]:
        """Returns the definitions of SCRIPT KILL and FUNCTION KILL, which do the same."""
        return [
            gateway_command(name, "noscript allow_busy", NO_ARGUMENTS, self._kill, RequiredRight.SCRIPTS)
            for name in ("script|kill", "function|kill")
        ]

    def find(self, client: RedisClient, done: OnFound) -> None:
        """Passes `done` the scripts that the client may see, the longest-running first. Raises: `Unavailable`."""

        def on_listed(by_node: dict[NodeId, list[RunningScript]]) -> None:
            found = [(node, script) for node, scripts in by_node.items() for script in scripts]
            done(sorted(found, key=lambda each: -each[1].duration_ms))

        permissions = client.access.permissions
        self._lists.send(0 if permissions.is_admin else permissions.user_id, on_listed)

    def _list(self, user: int) -> list[RunningScript]:
        now_ns = self._env.clock.monotonic_ns()
        return [
            RunningScript(
                script.number,
                (now_ns - script.started_ns) // NS_PER_MS,
                [argument[:ARGUMENT_SHOWN_BYTES_MAX] for argument in script.command[:ARGUMENTS_SHOWN_MAX]],
            )
            for script in self._interpreter.running()
            if script.command is not None and user in (0, script.user)
        ]

    def _kill(self, client: RedisClient) -> object:
        def on_found(done: Done, found: list[tuple[NodeId, RunningScript]]) -> None:
            if not found:
                done(CommandError(_NOTBUSY))
                return
            node, script = found[0]
            kill = partial(self._env.rpc.call, node, KILL_SCRIPT, script.number, partial(on_killed, done))
            self._env.loop.call_later(max(0, BUSY_MS - script.duration_ms) / 1000, kill)

        def on_killed(done: Done, outcome: bool | RaftCacheError) -> None:
            done("OK" if outcome is True else outcome or CommandError(_NOTBUSY))

        return DeferredReply(lambda done: self.find(client, partial(on_found, done)))
