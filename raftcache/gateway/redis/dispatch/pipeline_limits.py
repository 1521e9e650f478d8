"""Bounds what one Redis client may have in flight.

When `is_ready` returns False, the connection stops parsing, so the client slows down instead of getting errors. Only
`check_load` refuses commands.

Limiting all commands to `IN_FLIGHT_MAX` would divide a deep pipeline of SETs into many round trips. So cheap commands are
limited by their bytes instead (`CHEAP_BYTES_MAX`).
"""

from typing import Final

from raftcache.errors import Overloaded
from raftcache.gateway.redis.dispatch.slot_queues import IN_FLIGHT_MAX
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.redis.runtime.command_table import CommandCall

PIPELINE_BYTES_MAX: Final = 4 << 20
"""While the node buffers more bytes than this for a client, the client's next command waits for those in flight to
finish. It is the size of a full gRPC batch.
"""
CHEAP_BYTES_MAX: Final = 512 << 10
"""While a client holds fewer bytes than this, its cheap commands do not count against `IN_FLIGHT_MAX`. A command is
*cheap* if it is fast, and either has a small reply, as SET and SELECT do, or uses a pinned database, where `SlotQueues`
bounds the replies. The limit allows 1,500 SETs of 100 bytes.
"""


def is_cheap(call: CommandCall) -> bool:
    """Returns whether `call` is cheap, as `CHEAP_BYTES_MAX` defines it."""
    command = call.command
    return command.is_fast and (call.pinned or command.handler.pipelined or command.has_small_reply(call.arguments))


def is_ready(client: ClientState) -> bool:
    """Returns whether the client may start another command now. It runs one at a time while its user has half of
    the calls that it may have, or is short of memory. So pipelines slow down instead of being refused.
    """
    if client.replies.running_count and (
        client.env.settings.strict_order
        or _has_part_of_calls(client, 2)
        or client.connection.is_throttled()
        or client.held_bytes > PIPELINE_BYTES_MAX
    ):
        return False
    if client.access.checking or client.withheld or client.replies.exclusive is not None:
        return False
    return len(client.replies.pending) < IN_FLIGHT_MAX or (
        len(client.replies.pending) - client.replies.cheap_count < IN_FLIGHT_MAX
        and max(client.held_bytes, client.replies.cheap_bytes) < CHEAP_BYTES_MAX
        # Deep pipelines must not bring the user to the point at which all its clients are throttled.
        and not _has_part_of_calls(client, 4)
    )


def is_user_busy(client: ClientState) -> bool:
    """Returns whether the client's user has so much in flight that it should get no deep pipelines."""
    return _has_part_of_calls(client, 4) or client.connection.is_throttled()


def check_load(client: ClientState) -> None:
    """Raises `Overloaded` if the user exceeds its share of the calls, or holds much of their exhausted memory."""
    gateway, user = client.env.gateway, client.connection.user
    if (overloaded := client.env.limiter.call_refusal(user, calls=0)) is not None:
        raise overloaded
    in_flight, bytes_max = gateway.in_flight, gateway.limits.in_flight_bytes_max
    if in_flight.total > bytes_max and in_flight.share_of(user.id, user.is_admin).held > bytes_max // 8:
        raise Overloaded("requests in flight have reached their memory limit")


def _has_part_of_calls(client: ClientState, divisor: int) -> bool:
    """Returns whether the client's user has at least `1 / divisor` of the calls in flight that it may have."""
    calls = client.connection.user.calls
    return calls.held >= calls.allowance(client.env.limiter.limits.in_flight_requests_max) // divisor
