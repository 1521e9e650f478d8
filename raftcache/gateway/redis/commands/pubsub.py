"""The pub/sub commands: SUBSCRIBE, PUBLISH, PUBSUB and their relatives."""

from collections.abc import Callable
from functools import partial
from io import BytesIO
from typing import Final

from raftcache.config.settings import KEY_BYTES_CEILING, LimitsSection
from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import (
    ALL_KEYS,
    NO_KEYS,
    ONE_KEY,
    CommandCall,
    DeferredReply,
    Needs,
    RedisCommand,
)
from raftcache.gateway.redis.execution.key_rights import KEYSPACE_PREFIX
from raftcache.gateway.redis.execution.pacing import Steps
from raftcache.gateway.redis.execution.slot_view import SlotView
from raftcache.gateway.redis.protocol.packing import pack
from raftcache.gateway.redis.protocol.replies import CommandError, EncodedReply, refusal, text
from raftcache.gateway.redis.protocol.rpcs import COUNT_SUBSCRIBERS, SUBSCRIBER_PAGE, SubscriberPages, SubscriberQuery
from raftcache.gateway.redis.state.subscriptions import (
    PATTERN,
    PLAIN,
    SHARDED,
    encode_push,
)
from raftcache.statemachine.model.limits import check_value

NAME_BYTES_MAX: Final = 1024
"""The maximum length of a channel name or pattern, which bounds the time of a match. The channel of a key's keyspace
events may be longer by the length of the longest key.
"""


def _check_names(names: list[bytes], *, channels: bool = False) -> None:
    """Raises `InvalidRequest` if a channel name or pattern is longer than `NAME_BYTES_MAX`. With `channels`, the name
    of a keyspace event channel may be longer by the length of the longest key.
    """
    for name in names:
        extra = KEY_BYTES_CEILING if channels and name.startswith(KEYSPACE_PREFIX) else 0
        if len(name) > NAME_BYTES_MAX + extra:
            raise refusal(f"ERR a channel or pattern may have at most {NAME_BYTES_MAX} bytes")


# --- Subscribers ------------------------------------------------------------------------------------------------------


def _subscribe(kind: bytes, client: RedisClient, arguments: list[bytes]) -> object:
    """Runs SUBSCRIBE, PSUBSCRIBE or SSUBSCRIBE, depending on `kind`. A subscription is confirmed only once all nodes
    will count it. One to keyspace events also waits until this node follows the changes of all shards.
    """
    env, names = client.env, arguments[1:]
    _refuse_in_multi(client)
    _check_names(names, channels=kind == PLAIN)
    env.node.require_engine()

    def disconnect(done: Callable[[object], None], error: RaftCacheError) -> None:
        # Client libraries subscribe again after a lost connection, but never after an error reply.
        env.limiter.on_refused(client.connection.address, "", f"a new subscriber is disconnected: {error}")
        client.connection.abort()
        done(error)

    def leased(done: Callable[[object], None], error: RaftCacheError | None) -> None:
        if error is None:
            env.pacer.run(_add_subscriptions(client, kind, names), done)
        else:
            disconnect(done, error)

    def subscribe(done: Callable[[object], None]) -> None:
        client.services.pubsub.nodes.acquire_lease(partial(leased, done))

    if not any(name.startswith(KEYSPACE_PREFIX) for name in names):
        return DeferredReply(subscribe)

    def entered(done: Callable[[object], None], reply: object) -> None:
        client.services.pubsub.keyspace_subscriptions -= 1
        done(reply)

    def watching(done: Callable[[object], None], error: RaftCacheError | None) -> None:
        if error is not None:
            disconnect(done, error)
            return
        # Keep the watcher open while the names before the keyspace channel are subscribed.
        client.services.pubsub.keyspace_subscriptions += 1
        subscribe(partial(entered, done))

    return DeferredReply(lambda done: client.services.notifier.watch(partial(watching, done)))


def _add_subscriptions(client: RedisClient, kind: bytes, names: list[bytes]) -> Steps:
    """Subscribes the client to each of `names`, yielding after each, and returns the encoded confirmations."""
    if _subscriber_filter not in client.filters:
        client.filters.insert(0, _subscriber_filter)
    replies = BytesIO()
    for name in names:
        if not client.connection.is_open():
            break
        client.services.pubsub.subscribe(client, kind, name)
        replies.write(_confirmation(client, kind, b"subscribe", name))
        yield
    return EncodedReply(replies.getvalue())


def _unsubscribe(kind: bytes, client: RedisClient, arguments: list[bytes]) -> object:
    """Runs UNSUBSCRIBE, PUNSUBSCRIBE or SUNSUBSCRIBE, depending on `kind`. Without names, it ends all subscriptions of
    that kind.
    """
    _refuse_in_multi(client)
    _check_names(arguments[1:], channels=kind == PLAIN)
    return client.env.pacer.deferred_reply(
        _remove_subscriptions(client, kind, arguments[1:] or list(client.subscriptions.get(kind, {})))
    )


def _remove_subscriptions(client: RedisClient, kind: bytes, names: list[bytes]) -> Steps:
    """Unsubscribes the client from each of `names`, yielding after each, and returns the encoded confirmations."""
    replies = BytesIO()
    for name in names:
        client.services.pubsub.unsubscribe(client, kind, name)
        replies.write(_confirmation(client, kind, b"unsubscribe", name))
        yield
    return EncodedReply(replies.getvalue() or _confirmation(client, kind, b"unsubscribe", None))


def _confirmation(client: RedisClient, kind: bytes, verb: bytes, name: bytes | None) -> bytes:
    """Encodes the message that confirms one subscription or its end, with the number of subscriptions that the client
    now has.
    """
    counted = [SHARDED] if kind == SHARDED else [PLAIN, PATTERN]
    count = sum([len(client.subscriptions.get(each, {})) for each in counted])
    return encode_push([kind + verb, name, count], client.protocol)


def _refuse_in_multi(client: RedisClient) -> None:
    """Raises `CommandError`, and makes EXEC fail, if the client is inside MULTI. The several confirmations of a
    subscription command would not fit into one element of EXEC's reply.
    """
    if client.transaction.open:
        client.transaction.refused = True
        raise CommandError("ERR Command not allowed inside a transaction")


def _subscriber_filter(client: RedisClient, call: CommandCall) -> None:
    """Raises `CommandError` for a command that a RESP2 client may not send while it has subscriptions."""
    name = call.command.name
    if client.is_resp2_subscriber() and not name.endswith("subscribe") and name not in ("ping", "quit", "reset"):
        raise CommandError(
            f"ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET "
            "are allowed in this context"
        )


# --- Publishers -------------------------------------------------------------------------------------------------------


def _check_message(arguments: list[bytes], limits: LimitsSection) -> None:
    """Checks the arguments of PUBLISH or SPUBLISH. Raises: `InvalidRequest` if the channel name is too long;
    `ValueTooLarge` if the message is larger than a value may be.
    """
    _check_names([arguments[1]])
    check_value(arguments[2], limits)


def _pack_message(kind: bytes, arguments: list[bytes]) -> bytes:
    """Serializes the channel and the message of a PUBLISH or SPUBLISH for sending to all nodes. `kind` says whether the
    channel is a plain or a shard channel.
    """
    return pack([kind, arguments[1], arguments[2]])


def _publish(kind: bytes, client: RedisClient, arguments: list[bytes]) -> object:
    """Runs PUBLISH or SPUBLISH outside a script. The deferred reply is the number of receivers on all nodes."""
    message = _pack_message(kind, arguments)
    return DeferredReply(partial(client.services.pubsub.publish, [message]))


def _publish_after_commit(kind: bytes, view: SlotView, arguments: list[bytes]) -> object:
    """Runs PUBLISH or SPUBLISH inside a script. The message is kept until the script has committed, so the reply is 0
    receivers.
    """
    view.publish(_pack_message(kind, arguments))
    return 0


# --- PUBSUB -----------------------------------------------------------------------------------------------------------


def _check_pubsub_names(arguments: list[bytes], limits: LimitsSection) -> None:
    """Raises `InvalidRequest` if a channel name or pattern among the arguments of a PUBSUB subcommand is longer than
    `NAME_BYTES_MAX`.
    """
    _check_names(arguments)


def _query_subscribers(
    client: RedisClient, kind: bytes, glob: bytes, names: list[bytes], reply: Callable[[dict[bytes, int]], object]
) -> object:
    """Counts subscribers for a PUBSUB subcommand, and returns a deferred reply that `reply` builds from the counts by
    name. `SubscriberQuery` explains the other arguments.

    For a standalone client it counts on all nodes. In cluster mode it counts only on this node, because cluster clients
    add the nodes up.
    """
    env, permissions = client.env, client.access.permissions
    visible = permissions.subscribable.prefixes + permissions.publishable.prefixes
    query = SubscriberQuery(kind, glob, names, visible, permissions.all_keys)

    def add_up(done: Callable[[object], None], outcome: list[SubscriberPages] | RaftCacheError) -> None:
        if isinstance(outcome, RaftCacheError):
            done(outcome)
        else:
            env.pacer.run(_sum_subscribers(outcome, reply), done)

    def on_counted_here(done: Callable[[object], None], outcome: SubscriberPages | RaftCacheError) -> None:
        add_up(done, outcome if isinstance(outcome, RaftCacheError) else [outcome])

    def count(done: Callable[[object], None]) -> None:
        if client.mode == "cluster":
            env.rpc.call(env.node_id, COUNT_SUBSCRIBERS, query, partial(on_counted_here, done))
        else:
            client.services.pubsub.nodes.query(COUNT_SUBSCRIBERS, query, partial(add_up, done))

    return DeferredReply(count)


def _sum_subscribers(responses: list[SubscriberPages], reply: Callable[[dict[bytes, int]], object]) -> Steps:
    """Adds up the nodes' subscriber counts by name, yielding after each page, and returns what `reply` builds from the
    totals.
    """
    totals: dict[bytes, int] = {}
    for response in responses:
        if response is None:
            raise refusal("ERR the channel names take more than limits.batch_reply_bytes_max")
        for page in response:
            for name, count in SUBSCRIBER_PAGE.decode(page).items():
                totals[name] = totals.get(name, 0) + count
            yield
    return reply(totals)


def _pubsub_channels(kind: bytes, client: RedisClient, arguments: list[bytes]) -> object:
    """Runs PUBSUB CHANNELS or SHARDCHANNELS, which lists the channels that have subscribers."""
    if len(arguments) > 3:
        raise CommandError(
            f"ERR unknown subcommand or wrong number of arguments for '{text(arguments[1])}'. Try PUBSUB HELP."
        )
    return _query_subscribers(client, kind, arguments[2] if len(arguments) == 3 else b"*", [], list)


def _pubsub_numsub(kind: bytes, client: RedisClient, arguments: list[bytes]) -> object:
    """Runs PUBSUB NUMSUB or SHARDNUMSUB, which gives the number of subscribers of each named channel."""
    names = arguments[2:]
    return _query_subscribers(
        client, kind, b"", names, lambda totals: [part for name in names for part in (name, totals.get(name, 0))]
    )


def _no_keys(arguments: list[bytes]) -> list[bytes]:
    """Returns no keys for a pub/sub command. Cluster clients route a shard channel like a key, but in raftcache every
    node serves every channel.
    """
    return []


def _subscription_commands(kind: bytes) -> list[RedisCommand[RedisClient]]:
    """Returns the definitions of the subscribe and unsubscribe commands for one kind of subscription."""
    flags, positions = "pubsub noscript loading stale", ALL_KEYS if kind == SHARDED else NO_KEYS
    return [
        RedisCommand(
            text(kind) + verb,
            arity,
            flags,
            positions,
            find_keys=_no_keys,
            serve=partial(serve, kind),
            in_multi="now",
            paced=True,
            needs=needs,
        )
        for verb, arity, serve, needs in [
            ("subscribe", -2, _subscribe, Needs.PSUBSCRIBE if kind == PATTERN else Needs.SUBSCRIBE),
            ("unsubscribe", -1, _unsubscribe, Needs.USER),
        ]
    ]


def _publish_command(kind: bytes) -> RedisCommand[RedisClient]:
    """Returns the definition of PUBLISH or SPUBLISH, depending on `kind`."""
    flags, positions = "pubsub loading stale fast may_replicate", ONE_KEY if kind == SHARDED else NO_KEYS
    run, serve = partial(_publish_after_commit, kind), partial(_publish, kind)
    return RedisCommand(
        text(kind) + "publish",
        3,
        flags,
        positions,
        run,
        check=_check_message,
        find_keys=_no_keys,
        serve=serve,
        needs=Needs.PUBLISH,
    )


_FLAGS: Final = "pubsub loading stale"

COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    *_subscription_commands(PLAIN),
    *_subscription_commands(PATTERN),
    *_subscription_commands(SHARDED),
    _publish_command(PLAIN),
    _publish_command(SHARDED),
    RedisCommand(
        "pubsub|channels",
        -2,
        _FLAGS,
        check=_check_pubsub_names,
        serve=partial(_pubsub_channels, PLAIN),
        needs=Needs.USER,
    ),
    RedisCommand(
        "pubsub|shardchannels",
        -2,
        _FLAGS,
        check=_check_pubsub_names,
        serve=partial(_pubsub_channels, SHARDED),
        needs=Needs.USER,
    ),
    RedisCommand(
        "pubsub|numsub", -2, _FLAGS, check=_check_pubsub_names, serve=partial(_pubsub_numsub, PLAIN), needs=Needs.USER
    ),
    RedisCommand(
        "pubsub|shardnumsub",
        -2,
        _FLAGS,
        check=_check_pubsub_names,
        serve=partial(_pubsub_numsub, SHARDED),
        needs=Needs.USER,
    ),
    RedisCommand(
        "pubsub|numpat",
        2,
        _FLAGS,
        serve=lambda client, _: _query_subscribers(client, PATTERN, b"*", [], len),
        needs=Needs.USER,
    ),
]
