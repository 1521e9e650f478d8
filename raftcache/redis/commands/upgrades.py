"""Rejects new commands and options on the client's node, until the feature level says that every leader knows them.

A leader of the previous release would fail on them in the middle of a transaction, and commit the rest.
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol

from raftcache.redis.protocol.replies import refusal
from raftcache.redis.runtime.command_table import GatewayHandler
from raftcache.redis.runtime.env import ExecutionEnv


class _EnvHolder(Protocol):
    """What the check needs of the gateway's `RedisClient`."""

    @property
    def env(self) -> ExecutionEnv: ...


def needs_level(level: int, feature: str | Callable[..., str]) -> GatewayHandler:
    """Returns the handler of a command that needs the feature `level`.

    `feature` is the name of a new command. For a command with a new option, it is a function that gets the command's
    parameters, and returns the name of the option, or "" if that is not given. The command's syntax must leave all parsing
    that can fail to its `run`, because an error on the client's node would abort a MULTI.
    """
    return GatewayHandler(on_accepted=partial(_check, level, feature))


def _check(level: int, feature: str | Callable[..., str], client: _EnvHolder, *parameters: object) -> None:
    engine = client.env.node.engine
    if engine is None or engine.feature_level < level:
        if name := feature if isinstance(feature, str) else feature(*parameters):
            raise refusal(
                f"ERR {name} needs feature level {level}; finish the upgrade with `raftcache cluster upgrade`"
            )
