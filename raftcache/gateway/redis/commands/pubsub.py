"""The pub/sub commands: SUBSCRIBE, PUBLISH, PUBSUB and their relatives."""

from collections.abc import Callable
from functools import partial
from io import BytesIO
from typing import Final

from raftcache.config.settings import KEY_BYTES_CEILING, LimitsSection
from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.rpcs import COUNT_SUBSCRIBERS, SUBSCRIBER_PAGE, SubscriberPages, SubscriberQuery
from raftcache.gateway.redis.state.pubsub.subscriptions import PATTERN, PLAIN, SHARDED, encode_push, may_match_events
from raftcache.gateway.redis.state.services import RedisServices
from raftcache.redis.protocol.packing import pack
from raftcache.redis.protocol.replies import CommandError, EncodedReply, refusal, text
from raftcache.redis.runtime.command_table import CommandCall, RedisCommand, RequiredRight
from raftcache.redis.runtime.key_rights import KEYSPACE_PREFIX
from raftcache.redis.runtime.limits import WORK_UNIT_BYTES, command_memory
from raftcache.redis.runtime.pacing import DeferredReply, Steps
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, KEYS, NO_ARGUMENTS, STRING, STRINGS, VALUE, fixed, optional

COUNT_WORK_UNITS: Final = 50
"""The work of counting the receivers of a channel for a script: a round trip of 0.5 ms, which holds up its slot."""
CHECKED_PATTERNS_MAX: Final = 1000
"""A PSUBSCRIBE with more patterns is assumed to match keyspace events, because checking them all would take too long."""
NAME_BYTES_MAX: Final = 1024
"""The maximum length of a channel name or pattern, which bounds the time of pattern matching. The name of a keyspace
channel contains a key, so it may be `KEY_BYTES_CEILING` bytes longer.
"""


def _check_names(limits: LimitsSection, names: list[bytes], kind: bytes) -> None:
    """Raises `InvalidRequest` for a name that is too long. Only a plain channel may be longer for a key in it."""
    for name in paced(names):
        extra = KEY_BYTES_CEILING if kind == PLAIN and name.startswith(KEYSPACE_PREFIX) else 0
        if len(name) > NAME_BYTES_MAX + extra:
            raise refusal(f"ERR a channel or pattern may have at most {NAME_BYTES_MAX} bytes")


# --- Subscribers ------------------------------------------------------------------------------------------------------


def _subscribe(client: RedisClient, names: list[bytes], kind: bytes) -> object:
    """Runs SUBSCRIBE, PSUBSCRIBE or SSUBSCRIBE, depending on `kind`. It replies only once a count of subscribers from
    any node would include the new one. For keyspace events, it also waits until this node watches the changes of all
    shards.
    """
    client.env.node.require_engine()
    subscribe = _NewSubscriptions(client, kind, names)
    is_checked = kind != PATTERN or len(names) <= CHECKED_PATTERNS_MAX
    if is_checked and not any(may_match_events(kind, name) for name in names):
        return DeferredReply(subscribe.start)
    return DeferredReply(subscribe.start_with_events)


class _NewSubscriptions:
    """The steps of `_subscribe`."""

    def __init__(self, client: RedisClient, kind: bytes, names: list[bytes]) -> None:
        self._client = client
        self._kind = kind
        self._names = names

    def start(self, done: Callable[[object], None]) -> None:
        self._client.services.pubsub.nodes.acquire_lease(partial(self._on_leased, done))

    def start_with_events(self, done: Callable[[object], None]) -> None:
        self._client.services.notifier.watch(partial(self._on_watching, done))

    def _on_watching(self, done: Callable[[object], None], error: RaftCacheError | None) -> None:
        if error is not None:
            self._disconnect(done, error)
            return
        # Keep the watcher open while the names before the keyspace channel are subscribed.
        self._client.services.pubsub.keyspace_subscriptions += 1
        self.start(partial(self._on_entered, done))

    def _on_entered(self, done: Callable[[object], None], reply: object) -> None:
        self._client.services.pubsub.keyspace_subscriptions -= 1
        done(reply)

    def _on_leased(self, done: Callable[[object], None], error: RaftCacheError | None) -> None:
        if error is None:
            self._client.env.pacer.run(_add_subscriptions(self._client, self._kind, self._names), done)
        else:
            self._disconnect(done, error)

    def _disconnect(self, done: Callable[[object], None], error: RaftCacheError) -> None:
        # Client libraries subscribe again after a lost connection, but never after an error reply.
        connection = self._client.connection
        self._client.env.limiter.on_refused(connection.address, "", f"a new subscriber was disconnected: {error}")
        connection.abort()
        done(error)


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


def _unsubscribe(client: RedisClient, names: list[bytes], kind: bytes) -> object:
    """Runs UNSUBSCRIBE, PUNSUBSCRIBE or SUNSUBSCRIBE. Without names, it ends all subscriptions of that `kind`."""
    return client.env.pacer.deferred_reply(
        _remove_subscriptions(client, kind, names or list(client.subscriptions.get(kind, {})))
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
    """Encodes the confirmation of a subscription or its end, with the client's number of subscriptions."""
    counted = [SHARDED] if kind == SHARDED else [PLAIN, PATTERN]
    count = sum([len(client.subscriptions.get(each, {})) for each in counted])
    return encode_push([kind + verb, name, count], client.protocol)


def _subscriber_filter(client: RedisClient, call: CommandCall) -> None:
    """Raises `CommandError` for a command that a RESP2 client may not send while it has subscriptions."""
    if client.is_resp2_subscriber() and not call.command.handler.while_subscribed:
        raise CommandError(
            f"ERR Can't execute '{call.command.name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET "
            "are allowed in this context"
        )


# --- Publishers -------------------------------------------------------------------------------------------------------


def _publish(client: RedisClient, channel: bytes, message: bytes, kind: bytes) -> object:
    """Runs PUBLISH or SPUBLISH outside a script. The deferred reply is the number of receivers on all nodes."""
    user = client.access.permissions.user_id
    return DeferredReply(partial(client.services.pubsub.publish, user, [(kind, channel, message)]))


class PublishCommands:
    """Implements PUBLISH and SPUBLISH for one node."""

    def __init__(self, services: RedisServices) -> None:
        self._services = services

    def commands(self) -> list[RedisCommand]:
        return [
            gateway_command(
                text(kind) + "publish",
                "pubsub loading stale fast may_replicate",
                ((KEY if kind == SHARDED else STRING).checked(_check_name) + VALUE + fixed(kind=kind)).with_keys(
                    _no_keys
                ),
                _publish,
                RequiredRight.PUBLISH,
                run=self._publish_after_commit,
            )
            for kind in (PLAIN, SHARDED)
        ]

    def _publish_after_commit(self, view: SlotView, channel: bytes, message: bytes, kind: bytes) -> object:
        """Runs the command in a script, or before one in a transaction. The message waits for the commit, so the reply
        counts the present receivers.
        """
        view.publish(pack([kind, channel, message]))
        count = 0 if view.is_one_way else view.batch.receivers.get((kind, channel))
        return self._count_receivers(view, kind, channel) if count is None else count

    def _count_receivers(self, view: SlotView, kind: bytes, channel: bytes) -> Steps:
        """Suspends the command until the nodes with subscribers have responded. Raises: `Unavailable`."""
        outcomes: list[object] = []
        on_counted = partial(self._on_counted, view, outcomes)
        view.meter.count_scan(COUNT_WORK_UNITS * WORK_UNIT_BYTES)
        self._services.pubsub.count_receivers(view.call.user, kind, channel, on_counted)
        while not outcomes:
            view.is_suspended = True
            yield
        count = outcomes[0]
        if isinstance(count, RaftCacheError):
            raise count
        assert isinstance(count, int), type(count)
        view.batch.receivers[kind, channel] = count
        return count

    def _on_counted(self, view: SlotView, outcomes: list[object], outcome: object) -> None:
        outcomes.append(outcome)
        view.resume()
        self._services.env.schedule()


# --- PUBSUB -----------------------------------------------------------------------------------------------------------


def _query_subscribers(
    client: RedisClient, kind: bytes, glob: bytes, names: list[bytes], reply: Callable[[dict[bytes, int]], object]
) -> object:
    """Counts subscribers on all nodes. The deferred reply is `reply({name: count})`.

    In cluster mode it asks only this node, because cluster clients add up the nodes' counts themselves.
    """
    permissions = client.access.permissions
    visible = permissions.subscribable.prefixes + permissions.publishable.prefixes
    query = SubscriberQuery(kind, glob, names, visible, permissions.all_keys)
    return DeferredReply(partial(_ask_for_subscribers, client, query, command_memory(names), reply))


def _ask_for_subscribers(
    client: RedisClient,
    query: SubscriberQuery,
    size: int,
    reply: Callable[[dict[bytes, int]], object],
    done: Callable[[object], None],
) -> None:
    env, add_up = client.env, partial(_add_up_subscribers, client, reply, done)
    if client.mode == "cluster":
        env.rpc.call(env.node_id, COUNT_SUBSCRIBERS, query, partial(_add_up_own_subscribers, add_up))
    else:
        client.services.pubsub.nodes.query(COUNT_SUBSCRIBERS, query, client.access.permissions.user_id, size, add_up)


def _add_up_own_subscribers(
    add_up: Callable[[list[SubscriberPages] | RaftCacheError], None], outcome: SubscriberPages | RaftCacheError
) -> None:
    add_up(outcome if isinstance(outcome, RaftCacheError) else [outcome])


def _add_up_subscribers(
    client: RedisClient,
    reply: Callable[[dict[bytes, int]], object],
    done: Callable[[object], None],
    outcome: list[SubscriberPages] | RaftCacheError,
) -> None:
    if isinstance(outcome, RaftCacheError):
        done(outcome)
    else:
        client.env.pacer.run(_sum_subscribers(outcome, reply), done)


def _sum_subscribers(responses: list[SubscriberPages], reply: Callable[[dict[bytes, int]], object]) -> Steps:
    """Adds up the nodes' subscriber counts, and returns `reply({name: total})`."""
    totals: dict[bytes, int] = {}
    for response in responses:
        if response is None:
            raise refusal("ERR the channel names exceed limits.batch_reply_bytes_max")
        for page in response:
            for name, count in SUBSCRIBER_PAGE.decode(page).items():
                totals[name] = totals.get(name, 0) + count
            yield
    return reply(totals)


def _pubsub_channels(client: RedisClient, glob: bytes | None, kind: bytes) -> object:
    return _query_subscribers(client, kind, b"*" if glob is None else glob, [], list)


def _pubsub_numsub(client: RedisClient, names: list[bytes], kind: bytes) -> object:
    return _query_subscribers(
        client, kind, b"", names, lambda totals: [part for name in names for part in (name, totals.get(name, 0))]
    )


def _check_name(name: bytes, limits: LimitsSection) -> None:
    _check_names(limits, [name], PATTERN)


def _no_keys(*parameters: object) -> list[bytes]:
    """Returns no keys to route by. Unlike in Redis Cluster, every node serves every shard channel."""
    return []


def _subscription_commands(kind: bytes) -> list[RedisCommand]:
    names = KEYS if kind == SHARDED else STRINGS
    return [
        gateway_command(
            text(kind) + verb,
            "pubsub noscript loading stale",
            (names.at_least(least) + fixed(kind=kind)).with_keys(_no_keys).with_check(_check_names),
            serve,
            needs,
            while_subscribed=True,
            in_steps=True,
        )
        for verb, least, serve, needs in [
            ("subscribe", 1, _subscribe, RequiredRight.PSUBSCRIBE if kind == PATTERN else RequiredRight.SUBSCRIBE),
            ("unsubscribe", 0, _unsubscribe, RequiredRight.USER),
        ]
    ]


_GLOB: Final = optional(bytes).checked(_check_name)
_CHANNELS: Final = STRINGS.at_least(0).checked(_check_name)

_FLAGS: Final = "pubsub loading stale"

COMMANDS: Final[list[RedisCommand]] = [
    *_subscription_commands(PLAIN),
    *_subscription_commands(PATTERN),
    *_subscription_commands(SHARDED),
    gateway_command("pubsub|channels", _FLAGS, _GLOB + fixed(kind=PLAIN), _pubsub_channels, RequiredRight.USER),
    gateway_command("pubsub|shardchannels", _FLAGS, _GLOB + fixed(kind=SHARDED), _pubsub_channels, RequiredRight.USER),
    gateway_command("pubsub|numsub", _FLAGS, _CHANNELS + fixed(kind=PLAIN), _pubsub_numsub, RequiredRight.USER),
    gateway_command("pubsub|shardnumsub", _FLAGS, _CHANNELS + fixed(kind=SHARDED), _pubsub_numsub, RequiredRight.USER),
    gateway_command(
        "pubsub|numpat",
        _FLAGS,
        NO_ARGUMENTS,
        lambda client: _query_subscribers(client, PATTERN, b"*", [], len),
        RequiredRight.USER,
    ),
]
