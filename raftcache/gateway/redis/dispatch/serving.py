"""Runs a command that the client's own node serves, such as PING or SCAN, and hands over its reply or error."""

from collections.abc import Callable
from functools import partial

from raftcache.errors import BUG, DeadlineExpired, OutcomeUnknown, RaftCacheError, Unavailable
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.redis.protocol.replies import CommandError, encode
from raftcache.redis.runtime.command_table import CommandCall, RequiredRight
from raftcache.redis.runtime.limits import check_reply_bytes
from raftcache.redis.runtime.pacing import DeferredReply, Steps, array_in_steps
from raftcache.redis.runtime.pausing import AT_ONCE_MAX


def serve(client: ClientState, call: CommandCall, done: Callable[[object], None]) -> None:
    """Runs a command that has `serve`. `done` gets the unencoded reply or error, now or later."""
    assert call.command.handler.serve is not None, f"{call.command.name} is a command on keys"
    try:
        if client.has_given_up():
            raise DeadlineExpired("the client is no longer waiting")
        # The client can delay this by not reading. The dispatcher checks the rights on keys again.
        if call.command.needs not in (RequiredRight.NOTHING, RequiredRight.USER, RequiredRight.KEYS):
            client.access.require_again(call, client.namespace)
        reply = call.command.parser.call(call.command.handler.serve, call.arguments, client)
        if isinstance(reply, DeferredReply):
            # Reply in a later event-loop iteration: such commands are costly, and a pipeline of them would stall
            # the loop.
            reply.start(partial(_reply_soon, client, done))
            return
    except (CommandError, RaftCacheError) as refused:
        reply = refused
    except Exception as error:  # noqa: BLE001 - the supervisor of commands: a bug leaves no client waiting
        client.env.on_bug(error)
        reply = RaftCacheError(BUG)
    _reply(client, done, reply)


def _reply_soon(client: ClientState, done: Callable[[object], None], reply: object) -> None:
    client.env.loop.call_soon(partial(_reply, client, done, reply))


def _reply(client: ClientState, done: Callable[[object], None], reply: object) -> None:
    """Calls `done` with `reply`. A long array is first encoded in steps."""
    # A timer may end a command a little before its deadline.
    if isinstance(reply, (DeadlineExpired, OutcomeUnknown, Unavailable)) and client.replies.is_awaited_since(
        client.env.clock.monotonic_ns() - client.env.settings.deadline_ns * 9 // 10
    ):
        client.time_out(reply.message)
    if isinstance(reply, list) and len(reply) > AT_ONCE_MAX:
        client.env.pacer.run(_encode_in_steps(client, reply), done)
    else:
        done(reply)


def _encode_in_steps(client: ClientState, reply: list[object]) -> Steps:
    """Returns the `EncodedReply` for a long array. Raises: `BatchTooLarge`."""
    parts, size = [], 0
    for each in reply:
        parts.append(encode(each, client.protocol))
        size += len(parts[-1])
        check_reply_bytes(size, client.env.limits.batch_reply_bytes_max)
        yield
    return (yield from array_in_steps(parts))
