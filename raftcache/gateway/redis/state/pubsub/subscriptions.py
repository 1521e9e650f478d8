"""Keeps the pub/sub subscriptions of this node's clients, and delivers published messages to them.

Rules of this file:
- Messages bypass the Raft log. Each goes to all nodes with subscribers at most once. That holds for shard channels too,
  so no subscription has to move when a leader changes.
- A publisher never waits for a subscriber. A subscriber that falls `BACKLOG_BYTES_MAX` behind is disconnected.
- A subscriber that may have missed a message is disconnected too, unless the PUBLISH has failed (`missed_messages`).
- Each user's messages wait in a queue of their own, and keyspace events in that of `NO_OWNER`. They are delivered in
  steps (see `pacing`), one pattern or subscriber at a time.
- A subscriber gets only what its user may read at that moment. One that has lost the right to a subscription is
  disconnected, as in Redis.
- Rights come first. A name that a user may not see meets neither its patterns nor its limits, because their effects
  would reveal the name.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, cast

from raftcache.auth.permissions import PrefixSet
from raftcache.errors import Overloaded, RaftCacheError
from raftcache.flow_control.shares import Resource, Share
from raftcache.gateway.redis.rpcs import (
    COUNT_RECEIVERS,
    COUNT_SUBSCRIBERS,
    PUBLISH,
    SUBSCRIBER_PAGE,
    PublishedMessage,
    SubscriberPages,
    SubscriberQuery,
)
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.pubsub.delivery_queue import DELIVERY_BYTES, DeliveryQueue, count_bytes
from raftcache.gateway.redis.state.pubsub.missed_messages import MissedMessages
from raftcache.gateway.redis.state.pubsub.subscriber_nodes import SubscriberNodes
from raftcache.model.ids import NodeId
from raftcache.redis.protocol.packing import unpack
from raftcache.redis.protocol.patterns import GlobPattern, literal_prefix
from raftcache.redis.protocol.replies import encode
from raftcache.redis.runtime.key_rights import KEYSPACE_PREFIX
from raftcache.redis.runtime.limits import command_memory
from raftcache.redis.runtime.pacing import Steps
from raftcache.redis.runtime.pausing import AT_ONCE_MAX
from raftcache.shard.rpc.endpoint import OnResponse

# The kinds of subscriptions, by the letter with which their commands and replies begin.
PLAIN: Final = b""
PATTERN: Final = b"p"
SHARDED: Final = b"s"

BACKLOG_BYTES_MAX: Final = 32 << 20
"""A subscriber with more unsent bytes is disconnected. It is Redis' default `client-output-buffer-limit pubsub`."""
SUBSCRIPTION_BYTES: Final = 400
"""The memory of one subscription without its name: a dictionary, and an entry in two others."""
COMPILED_BYTES_PER_BYTE: Final = 32
"""The memory of a compiled pattern, for each byte of its text."""

_NO_ROOM: Final = "this user's undelivered messages use too much of the memory for requests"


def encode_push(parts: list[object], protocol: int) -> bytes:
    """Encodes a pub/sub message or confirmation: as a push in RESP3, and as an array in RESP2."""
    head = b"%b%d\r\n" % (b">" if protocol == 3 else b"*", len(parts))
    return b"".join([head, *[encode(part, protocol) for part in parts]])


def may_match_events(kind: bytes, name: bytes) -> bool:
    """Returns whether a subscription to the channel or pattern `name` may get keyspace events."""
    return name.startswith(KEYSPACE_PREFIX) or (kind == PATTERN and KEYSPACE_PREFIX.startswith(literal_prefix(name)))


class PubSub:
    """Keeps the subscriptions of this node's clients, publishes their messages, and delivers incoming ones."""

    def __init__(self, env: RedisEnv, connected: dict[int, ClientState]) -> None:
        self.keyspace_subscriptions = 0
        """The number of subscriptions that may get keyspace events."""
        self._subscribers: dict[bytes, dict[bytes, dict[ClientState, None]]] = {PLAIN: {}, PATTERN: {}, SHARDED: {}}
        """The subscribed clients by kind of subscription, and then by channel or pattern."""
        self._env = env
        self._connected = connected
        self._patterns: dict[int, dict[bytes, dict[bytes, GlobPattern]]] = {}
        """The subscribed patterns by the length of their literal prefix, then by that prefix, then by their text. A
        channel is matched only against the patterns whose prefix it begins with."""
        self._queues: dict[int, DeliveryQueue] = {}
        self._queued_bytes: Resource = Resource()
        self._background_bytes: Resource = Resource()
        """The size of the scripts' messages that are on their way. Other messages count in their clients' memory."""
        self.nodes: SubscriberNodes = SubscriberNodes(env, self._has_subscribers, self._disconnect_all)
        self._missed = MissedMessages(env, self.nodes, self._on_missed)
        env.rpc.serve_direct(PUBLISH, self._on_messages)
        env.rpc.serve_deferred(COUNT_RECEIVERS, self._on_count)
        env.rpc.serve_deferred(COUNT_SUBSCRIBERS, self._on_query)

    def _has_subscribers(self) -> bool:
        return any(self._subscribers.values())

    def _disconnect_all(self) -> None:
        """Disconnects all subscribers, because publishers may no longer know that this node has any."""
        reason = "subscribers were disconnected, because this node was paused or cut off from the catalog (shard 0)"
        for client in [each for each in self._connected.values() if each.subscriptions]:
            self.disconnect(client, reason)

    def _on_missed(self, channels: list[tuple[bytes, bytes]] | None, missed_ns: int, done: OnResponse[None]) -> None:
        self._env.pacer.run(self._disconnect_receivers(channels, missed_ns), cast("Callable[[object], None]", done))

    def _disconnect_receivers(self, channels: list[tuple[bytes, bytes]] | None, missed_ns: int) -> Steps:
        """Implements `missed_messages.Disconnect` in steps."""
        found = set(self._connected.values()) if channels is None else set()
        for kind, channel in channels or []:
            yield from self.deliver(kind, channel, None, ("", channel), [0], found)
        for client in sorted(found, key=lambda each: each.id):
            if client.subscriptions and client.connection.opened_ns <= missed_ns:
                self.disconnect(client, "the subscriber may have missed a message, after a broken link or an overload")
            yield
        return None

    def subscribe(self, client: ClientState, kind: bytes, name: bytes) -> None:
        """Subscribes `client` to `name`, unless it already is. `SubscriberNodes.acquire_lease` must have succeeded."""
        if name in client.subscriptions.get(kind, {}):
            return
        if kind == PATTERN and name not in self._subscribers[PATTERN]:
            pattern = GlobPattern(name)
            self._patterns.setdefault(len(pattern.prefix), {}).setdefault(pattern.prefix, {})[name] = pattern
        client.subscriptions.setdefault(kind, {})[name] = None
        self._subscribers[kind].setdefault(name, {})[client] = None
        self.keyspace_subscriptions += int(may_match_events(kind, name))
        _charge_subscription(client, _subscription_bytes(kind, name))
        self.nodes.start_timer()

    def unsubscribe(self, client: ClientState, kind: bytes, name: bytes) -> None:
        """Ends the subscription of `client` to the channel or pattern `name`. Does nothing if there is none."""
        names = client.subscriptions.get(kind, {})
        if name in names:
            del names[name]
            if not names:
                del client.subscriptions[kind]
            _charge_subscription(client, -_subscription_bytes(kind, name))
            self._remove(client, kind, name)

    def disconnect(self, client: ClientState, reason: str) -> None:
        self._env.limiter.on_refused(client.connection.address, "", reason)
        self.unsubscribe_all(client)
        client.connection.quit()

    def unsubscribe_all(self, client: ClientState) -> None:
        """Ends all subscriptions of `client` at once. The lookup tables are cleaned up in the background."""
        if client.withheld:
            client.charge(-sum([len(each[2]) for each in client.withheld]))
            client.withheld.clear()
        if client.subscriptions:
            subscriptions, client.subscriptions = client.subscriptions, {}
            _charge_subscription(client, -client.subscriptions_bytes)
            self._env.pacer.start(self._remove_all(client, subscriptions))

    def check_subscriptions(self, client: ClientState) -> Steps:
        """Disconnects `client` if it has lost the right to a subscription, or this node can no longer check that."""
        access = client.access
        for kind, names in list(client.subscriptions.items()):
            for name in list(names):
                allowed = access.usable and access.may_subscribe(name, is_pattern=kind == PATTERN)
                if not allowed and name in client.subscriptions.get(kind, {}):
                    self.disconnect(client, "the subscriber no longer has permission for one of its subscriptions")
                    return None
                yield
        return None

    def _remove_all(self, client: ClientState, subscriptions: dict[bytes, dict[bytes, None]]) -> Steps:
        for kind, names in subscriptions.items():
            for name in names:
                self._remove(client, kind, name)
                yield
        return None

    def _remove(self, client: ClientState, kind: bytes, name: bytes) -> None:
        """Removes an ended subscription from the lookup tables, unless the client has subscribed again since."""
        self.keyspace_subscriptions -= int(may_match_events(kind, name))
        subscribers = self._subscribers[kind].get(name, {})
        if client not in subscribers or name in client.subscriptions.get(kind, {}):
            return
        del subscribers[client]
        if subscribers:
            return
        del self._subscribers[kind][name]
        if kind == PATTERN:
            prefix = literal_prefix(name)
            by_prefix = self._patterns[len(prefix)]
            del by_prefix[prefix][name]
            if not by_prefix[prefix]:
                del by_prefix[prefix]
            if not by_prefix:
                del self._patterns[len(prefix)]

    def subscribed_count(self, kind: bytes) -> int:
        """Returns how many channels or patterns of this kind have a subscriber on this node."""
        return len(self._subscribers[kind])

    def _on_query(self, from_node: NodeId, query: SubscriberQuery, done: OnResponse[SubscriberPages]) -> None:
        """Responds with this node's number of subscribers for each channel or pattern that `query` selects."""
        steps = self._count_in_steps(self._subscribers[query.kind], query)
        self._env.pacer.run(steps, cast("Callable[[object], None]", done))

    def _count_in_steps(self, subscribers: dict[bytes, dict[ClientState, None]], query: SubscriberQuery) -> Steps:
        """Returns the encoded subscriber counts of the names that `query` selects, and yields after each name."""
        names, visible, pattern = query.names, PrefixSet(query.visible_prefixes), GlobPattern(query.glob)
        pages: list[bytes] = []
        page: dict[bytes, int] = {}
        size = 0
        for name in list(dict.fromkeys(names) or subscribers):
            is_visible = query.sees_keyspace if name.startswith(KEYSPACE_PREFIX) else visible.contains(name)
            if is_visible and (names or pattern.matches(name)):
                page[name] = len(subscribers.get(name, {}))
                size += len(name)
            if size > self._env.limits.batch_reply_bytes_max:
                return None
            if len(page) >= AT_ONCE_MAX:
                pages.append(SUBSCRIBER_PAGE.encode(page))
                page = {}
            yield
        return [*pages, SUBSCRIBER_PAGE.encode(page)]

    # --- Messages -----------------------------------------------------------------------------------------------------

    def publish(self, user: int, messages: list[PublishedMessage], done: Callable[[object], None]) -> None:
        """Sends messages of `user` to the subscribers on all nodes, and calls `done` with the number of receivers, or
        with `OutcomeUnknown`.

        Raises: `Unavailable` if this node belongs to no cluster.
        """
        size, on_missed = _size_of(messages), partial(self._missed.add, messages)
        self.nodes.send_once(PUBLISH, (user, messages), user, size, partial(_add_up, done), on_missed, has_client=True)

    def count_receivers(self, user: int, kind: bytes, channel: bytes, done: Callable[[object], None]) -> None:
        """Calls `done` with the number of receivers that a message would have, or with `Unavailable`. It may also raise
        that. As for a message, a node that cannot be reached is left out.
        """
        self.nodes.query(
            COUNT_RECEIVERS, (kind, channel), user, len(channel), partial(_add_up, done), skips_unreachable=True
        )

    def _on_count(self, from_node: NodeId, request: tuple[bytes, bytes], done: OnResponse[int]) -> None:
        self._env.pacer.run(self._count_receivers(request[0], request[1]), cast("Callable[[object], None]", done))

    def _count_receivers(self, kind: bytes, channel: bytes) -> Steps:
        receivers = [0]
        yield from self.deliver(kind, channel, None, ("", channel), receivers)
        return receivers[0]

    def publish_in_background(self, user: int, messages: list[bytes]) -> None:
        """Publishes a script's messages without waiting. An error cannot change its reply, so it disconnects the
        subscribers instead.
        """
        env, share, size = self._env, self._background_bytes.share_of(user), command_memory(messages) + DELIVERY_BYTES
        on_published = partial(self._on_published_in_background, share, size)
        has_room = _has_room(share, size, env.limits.in_flight_bytes_max // 4)
        count_bytes(env, share, size)
        packed: list[PublishedMessage] = list(messages)
        on_missed = partial(self._missed.add, packed)
        try:
            if not has_room:
                raise Overloaded(_NO_ROOM)
            self.nodes.send_once(PUBLISH, (user, packed), user, size, on_published, on_missed, has_client=False)
        except RaftCacheError as error:
            on_missed(self.nodes.possible_holders())
            on_published(error)

    def _on_published_in_background(self, share: Share, size: int, outcome: object) -> None:
        count_bytes(self._env, share, -size)
        if isinstance(outcome, RaftCacheError):
            self._env.limiter.on_refused("", "", f"a script's message may have been dropped: {outcome.message}")

    def _on_messages(
        self, from_node: NodeId, request: tuple[int, list[PublishedMessage]], done: OnResponse[int]
    ) -> None:
        """Serves `PUBLISH`: queues the messages for delivery, or drops them if their user has too many queued."""
        self.nodes.check_lease()
        user, messages = request
        size = _size_of(messages)
        if _has_room(self._queued_bytes.share_of(user), size, self._env.limits.in_flight_bytes_max // 2):
            self.queue_of(user).add(self._deliver_all(messages), size, cast("Callable[[object], None]", done))
        else:
            self._env.limiter.on_refused("", "", f"a published message was dropped: {_NO_ROOM}")
            done(Overloaded(_NO_ROOM))

    def queue_of(self, user: int) -> DeliveryQueue:
        """Returns the queue for the deliveries that `user` causes."""
        if user not in self._queues:
            self._queues[user] = DeliveryQueue(self._env, self._queued_bytes.share_of(user))
        return self._queues[user]

    def _deliver_all(self, messages: list[PublishedMessage]) -> Steps:
        """Delivers messages to this node's subscribers in steps, and returns the number of receivers."""
        receivers = [0]
        for message in messages:
            kind, channel, text = unpack(message) if isinstance(message, bytes) else message
            yield
            yield from self.deliver(kind, channel, text, ("", channel), receivers)
        return receivers[0]

    def deliver(
        self,
        kind: bytes,
        channel: bytes,
        text: bytes | None,
        subject: tuple[str, bytes],
        receivers: list[int],
        found: set[ClientState] | None = None,
    ) -> Steps:
        """Sends a message to this node's subscribers, yielding between steps, and adds their number to `receivers[0]`.
        Without `text`, it only counts them, and adds them to `found`.

        A subscriber needs the right to read `subject`. That is `(namespace, key)` for a keyspace event, and `("",
        channel)` for any other message.
        """
        yield from self._push_to_subscribers(
            kind, channel, [kind + b"message", channel, text], subject, receivers, found
        )
        for length in list(self._patterns) if kind == PLAIN else []:
            if length > len(channel):
                continue
            for pattern in list(self._patterns.get(length, {}).get(channel[:length], {}).values()):
                if self._has_reader(pattern, subject) and pattern.matches(channel):
                    yield from self._push_to_subscribers(
                        PATTERN, pattern.glob, [b"pmessage", pattern.glob, channel, text], subject, receivers, found
                    )
                yield
        yield
        return None

    def _has_reader(self, pattern: GlobPattern, subject: tuple[str, bytes]) -> bool:
        """Returns whether some subscriber of `pattern` may read `subject` (see `deliver`)."""
        subscribers = self._subscribers[PATTERN].get(pattern.glob, {})
        return any(each.access.may_receive(subject[0], subject[1]) for each in subscribers)

    def _push_to_subscribers(
        self,
        kind: bytes,
        name: bytes,
        parts: list[object],
        subject: tuple[str, bytes],
        receivers: list[int],
        found: set[ClientState] | None,
    ) -> Steps:
        """Does the work of `deliver` for the channel or pattern `name`."""
        encoded: dict[int, bytes] = {}
        for client in list(self._subscribers[kind].get(name, {})):
            connection = client.connection
            if name not in client.subscriptions.get(kind, {}) or not client.access.may_receive(subject[0], subject[1]):
                yield
                continue
            if parts[-1] is None:
                receivers[0] += 1
                if found is not None:
                    found.add(client)
                yield
                continue
            if connection.buffered_bytes() + client.held_bytes - client.subscriptions_bytes > BACKLOG_BYTES_MAX:
                reason = f"a subscriber is more than {BACKLOG_BYTES_MAX} bytes behind"
                client.env.limiter.on_refused(connection.address, "", reason)
                self.unsubscribe_all(client)
                connection.abort()
                continue
            if client.protocol not in encoded:
                encoded[client.protocol] = encode_push(parts, client.protocol)
            client.push_message(subject[0], subject[1], encoded[client.protocol])
            receivers[0] += 1
            yield
        return None


def _add_up(done: Callable[[object], None], outcome: list[int] | RaftCacheError) -> None:
    done(outcome if isinstance(outcome, RaftCacheError) else sum(outcome))


def _size_of(messages: list[PublishedMessage]) -> int:
    """Estimates the bytes of memory that `messages` hold."""
    return command_memory([each if isinstance(each, bytes) else each[2] for each in messages])


def _has_room(share: Share, size: int, bytes_max: int) -> bool:
    """Returns whether messages of `size` bytes fit into a share of `bytes_max`. They count as at most a quarter of
    it, so that any size fits while few others wait.
    """
    return share.allows(min(size, bytes_max // 4), bytes_max)


def _subscription_bytes(kind: bytes, name: bytes) -> int:
    """Estimates the memory of one subscription to the channel or pattern `name`."""
    if kind == PATTERN:
        return 3 * SUBSCRIPTION_BYTES + COMPILED_BYTES_PER_BYTE * len(name)
    return SUBSCRIPTION_BYTES + len(name)


def _charge_subscription(client: ClientState, size: int) -> None:
    client.subscriptions_bytes += size
    client.charge(size)
