"""`gateway_command`, which defines a Redis command that needs its client's connection."""

from collections.abc import Callable

from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.redis.runtime.command_table import GatewayHandler, RedisCommand, RequiredRight
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import Syntax, Ts


def gateway_command(
    name: str,
    flags: str,
    syntax: Syntax[*Ts],
    serve: Callable[[RedisClient, *Ts], object] | None = None,
    needs: RequiredRight | None = None,
    *,
    run: Callable[[SlotView, *Ts], object] | None = None,
    access: str = "",
    rewrite: Callable[[RedisClient, *Ts], list[bytes]] | None = None,
    on_accepted: Callable[[RedisClient, *Ts], None] | None = None,
    in_multi: str = "after",
    while_subscribed: bool = False,
    pipelined: bool = False,
    in_steps: bool = False,
) -> RedisCommand:
    """Defines a command that runs on the client's node, and lets mypy check its functions against `syntax`.

        gateway_command("client|id", "stale", NO_ARGUMENTS, _id, RequiredRight.USER)

    A command such as DBSIZE also has `run`, which takes the place of `serve` in a script. `RedisCommand` explains that
    parameter and `access`, and `GatewayHandler` explains the later ones.
    """
    handler = GatewayHandler(serve, rewrite, on_accepted, in_multi, while_subscribed, pipelined, in_steps)
    return RedisCommand(name, flags, syntax, run, handler=handler, needs=needs, access=access)
