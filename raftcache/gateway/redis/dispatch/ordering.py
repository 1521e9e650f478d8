"""Holds a Redis client's commands and its scripts' pub/sub messages back until its earlier commands have finished.

`starting.py` decides which commands must wait. They wait in their `PendingReply`, as a `resume` callback or a list of
`messages`. Invariant: `ReplyQueue.waiting_count` is the number of these, so a client without any costs one test per turn.
"""

from collections.abc import Callable

from raftcache.gateway.redis.state.client_state import ClientState, PendingReply
from raftcache.gateway.redis.state.services import RedisServices
from raftcache.redis.protocol.parser import arguments_memory


def after_earlier(client: ClientState, pending: PendingReply, resume: Callable[[], None]) -> None:
    """Calls `resume` when the commands before `pending` have finished, and their messages have been sent."""
    if client.replies.running_count == 1 and not client.replies.waiting_count:
        resume()
    else:
        pending.resume = resume
        client.replies.waiting_count += 1
        client.connection.request_turn()


def publish_in_order(client: ClientState, pending: PendingReply, messages: list[bytes]) -> None:
    """Publishes the `messages` of an unfinished command's scripts when a PUBLISH in its place would be sent."""
    if pending.messages is None:
        pending.messages = []
        client.replies.waiting_count += 1
    pending.messages += messages
    client.charge(arguments_memory(messages))


def resume_waiting(client: ClientState, services: RedisServices, *, only_messages: bool = False) -> None:
    """Publishes the scripts' messages whose turn has come, and unless `only_messages`, continues the commands whose turn
    has come. It must be called before `take_replies`.

    Neither a PUBLISH nor a script's message waits for the reply to an earlier PUBLISH. A script's message does not
    wait for a read either: the script's writes are visible already, and a client can delay its reads indefinitely.
    """
    if not client.replies.waiting_count:
        return
    is_publishing, nodes, user = False, services.pubsub.nodes, client.access.permissions.user_id
    with_messages: list[PendingReply] = []
    for pending in client.replies.pending.copy():
        if pending.messages is not None:
            with_messages.append(pending)
        resume = pending.resume
        if resume is not None:
            if only_messages or (
                is_publishing and not (pending.is_publish and nodes.has_capacity_for(user, pending.request_bytes))
            ):
                break
            _publish_messages(client, services, with_messages)
            pending.resume = None
            client.replies.waiting_count -= 1
            resume()
        if pending.reply is None and pending.only_reads:
            only_messages = True
        elif pending.reply is None:
            if not pending.is_publish:
                break
            is_publishing = True
    _publish_messages(client, services, with_messages)


def _publish_messages(client: ClientState, services: RedisServices, commands: list[PendingReply]) -> None:
    """Publishes the messages of consecutive `commands` in as few requests as possible, and empties that list."""
    messages: list[bytes] = []
    size = 0
    for pending in commands:
        own, pending.messages = pending.messages or [], None
        messages += own
        size += arguments_memory(own)
        client.replies.waiting_count -= 1
        if size >= client.env.limits.step_bytes or pending is commands[-1]:
            client.charge(-size)
            services.pubsub.publish_in_background(pending.user_id, messages)
            messages, size = [], 0
    commands.clear()
