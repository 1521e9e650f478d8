"""Keeps the pub/sub subscriptions of this node's clients, and delivers published messages to them.

Rules of this file:
- Messages bypass the Raft log. Each goes to all nodes at most once. That holds for shard channels too, so no
  subscription has to move when a leader changes.
- A publisher never waits for a subscriber. A subscriber that falls `BACKLOG_BYTES_MAX` behind is disconnected.
- Messages and keyspace events wait in one queue. They are delivered in steps (see `pacing`), one pattern or subscriber
  at a time.
- A subscriber gets only what its user may read at that moment. One that has lost the right to a subscription is
  disconnected, as in Redis.
- Rights come first. A name that a user may not see meets neither its patterns nor its limits, because their effects
  would reveal the name.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from raftcache.auth.permissions import Permissions, PrefixSet
from raftcache.errors import Overloaded, RaftCacheError
from raftcache.gateway.redis.execution.key_rights import KEYSPACE_PREFIX
from raftcache.gateway.redis.execution.pacing import AT_ONCE_MAX, Steps
from raftcache.gateway.redis.protocol.packing import pack, unpack
from raftcache.gateway.redis.protocol.patterns import GlobPattern, literal_prefix
from raftcache.gateway.redis.protocol.replies import encode
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.subscriber_nodes import OnResponses, SubscriberNodes
from raftcache.node.relay import RelayCallback

# The kinds of subscriptions, by the letter with which their commands and replies begin.
PLAIN: Final = b""
PATTERN: Final = b"p"
SHARDED: Final = b"s"

BACKLOG_BYTES_MAX: Final = 32 << 20
"""A subscriber with more unsent bytes than this is disconnected. It is Redis' default `client-output-buffer-limit` for
subscribers.
"""
SUBSCRIPTION_BYTES: Final = 400
"""The memory of one subscription without its name: a dictionary, and an entry in two others."""
COMPILED_BYTES_PER_BYTE: Final = 32
"""The memory of a compiled pattern, for each byte of its text."""
DELIVERY_BYTES: Final = 1024
"""The memory of one entry in the delivery queue, without its messages."""
TOO_MANY: Final = b"too many"
"""The response to a request for subscriber counts whose channel names would not fit into a reply."""

_PUBLISH_TOPIC: Final = b"redis.publish"
_COUNT_TOPIC: Final = b"redis.channels"


def encode_push(parts: list[object], protocol: int) -> bytes:
    """Encodes a pub/sub message or confirmation: as a push in RESP3, and as an array in RESP2."""
    data = encode(parts, protocol)
    return b">" + data[1:] if protocol == 3 else data


def pack_count_request(permissions: Permissions, query: list[bytes]) -> bytes:
    """Returns the request that counts subscribers for a user with `permissions`. `query` holds a kind of subscription, a
    glob pattern and, optionally, names that replace the pattern.
    """
    prefixes = permissions.subscribable.prefixes + permissions.publishable.prefixes
    return pack([pack(prefixes), b"all keys" if permissions.all_keys else b"", *query])


class PubSub:
    """The pub/sub service of one node. It keeps the subscriptions of the node's Redis clients, publishes messages to
    all nodes, and delivers incoming messages to local subscribers.
    """

    def __init__(self, env: RedisEnv, connected: dict[int, ClientState]) -> None:
        self.keyspace_subscriptions = 0
        """The number of subscriptions to keyspace events, which are those whose name begins with `KEYSPACE_PREFIX`."""
        self._subscribers: dict[bytes, dict[bytes, dict[ClientState, None]]] = {PLAIN: {}, PATTERN: {}, SHARDED: {}}
        """The subscribed clients by kind of subscription, and then by channel or pattern."""
        self._env = env
        self._connected = connected
        self._patterns: dict[int, dict[bytes, dict[bytes, GlobPattern]]] = {}
        """The subscribed patterns by the length of their literal prefix, then by that prefix, then by their text. A
        channel is matched only against the patterns whose prefix it begins with."""
        self._queue: deque[tuple[Steps, int, Callable[[object], None]]] = deque()
        """The pending deliveries, each with its size in bytes and its callback. The first one is running."""
        self._queued_bytes = 0
        self._draining = False
        self.nodes: SubscriberNodes = SubscriberNodes(env, self._has_subscribers, self._disconnect_all)
        env.relay.handlers[_PUBLISH_TOPIC] = self._on_messages
        env.relay.handlers[_COUNT_TOPIC] = self.count_subscribers

    def _has_subscribers(self) -> bool:
        """Returns whether any client of this node has a subscription."""
        return any(self._subscribers.values())

    def _disconnect_all(self) -> None:
        """Disconnects all subscribers, because other nodes may no longer count them."""
        reason = "subscribers are disconnected, because this node was paused or cut off from the catalog (shard 0)"
        for client in [each for each in self._connected.values() if each.subscriptions]:
            self._env.limiter.on_refused(client.connection.address, "", reason)
            self.unsubscribe_all(client)
            client.connection.quit()

    def subscribe(self, client: ClientState, kind: bytes, name: bytes) -> None:
        """Subscribes `client` to the channel or pattern `name`, unless it is subscribed already. `kind` is `PLAIN`,
        `PATTERN` or `SHARDED`. `SubscriberNodes.acquire_lease` must have succeeded.
        """
        if name in client.subscriptions.get(kind, {}):
            return
        if kind == PATTERN and name not in self._subscribers[PATTERN]:
            pattern = GlobPattern(name)
            self._patterns.setdefault(len(pattern.prefix), {}).setdefault(pattern.prefix, {})[name] = pattern
        client.subscriptions.setdefault(kind, {})[name] = None
        self._subscribers[kind].setdefault(name, {})[client] = None
        self.keyspace_subscriptions += int(name.startswith(KEYSPACE_PREFIX))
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

    def unsubscribe_all(self, client: ClientState) -> None:
        """Ends all subscriptions of `client`. It gets no further message, and its table entries are removed in the
        background.
        """
        if client.withheld:
            client.charge(-sum([len(each[2]) for each in client.withheld]))
            client.withheld.clear()
        if client.subscriptions:
            subscriptions, client.subscriptions = client.subscriptions, {}
            _charge_subscription(client, -client.subscriptions_bytes)
            self._env.pacer.start(self._remove_all(client, subscriptions))

    def check_subscriptions(self, client: ClientState) -> Steps:
        """Disconnects `client` if its user has lost the right to one of its subscriptions, or this node can no longer
        check that. It yields after each subscription.
        """
        access = client.access
        for kind, names in list(client.subscriptions.items()):
            for name in list(names):
                allowed = access.usable and access.may_subscribe(name, is_pattern=kind == PATTERN)
                if not allowed and name in client.subscriptions.get(kind, {}):
                    reason = "the subscriber has lost the right to one of its subscriptions"
                    self._env.limiter.on_refused(client.connection.address, "", reason)
                    self.unsubscribe_all(client)
                    client.connection.quit()
                    return None
                yield
        return None

    def _remove_all(self, client: ClientState, subscriptions: dict[bytes, dict[bytes, None]]) -> Steps:
        """Removes a client's ended `subscriptions` (names by kind) from the node's lookup tables, and yields after each
        so that many do not stall the event loop.
        """
        for kind, names in subscriptions.items():
            for name in names:
                self._remove(client, kind, name)
                yield
        return None

    def _remove(self, client: ClientState, kind: bytes, name: bytes) -> None:
        """Removes an ended subscription from the lookup tables, unless the client has subscribed again since."""
        self.keyspace_subscriptions -= int(name.startswith(KEYSPACE_PREFIX))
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

    def count_on_all_nodes(self, request: bytes, done: OnResponses) -> None:
        """Calls `done` with the responses of `count_subscribers` on all nodes that have subscribers, or with an error."""
        self.nodes.query(_COUNT_TOPIC, request, done)

    def count_subscribers(self, request: bytes, done: RelayCallback) -> None:
        """Counts the subscribers of channels or patterns on this node, and calls `done` with the response.

        The request comes from `pack_count_request`. The response is `TOO_MANY`, or a packed list of pages. Each page is
        a packed list in which names and their numbers of subscribers alternate.
        """
        self._env.pacer.run(self._count_in_steps(request), partial(_respond, done))

    def _count_in_steps(self, request: bytes) -> Steps:
        """Counts this node's subscribers of the channels or patterns that a packed PUBSUB request selects, yielding
        after each name. Returns the packed names and counts, or `TOO_MANY` if they would not fit into a reply.
        """
        prefixes, all_keys, kind, glob, *names = unpack(request)
        visible = PrefixSet(unpack(prefixes))
        subscribers, pattern = self._subscribers[kind], GlobPattern(glob)
        pages: list[bytes] = []
        page: list[bytes] = []
        size = 0
        for name in list(dict.fromkeys(names) or subscribers):
            # The name of a keyspace channel may hold the name of a key.
            is_visible = bool(all_keys) if name.startswith(KEYSPACE_PREFIX) else visible.contains(name)
            if is_visible and (names or pattern.matches(name)):
                page += [name, b"%d" % len(subscribers.get(name, {}))]
                size += len(name)
            if size > self._env.gateway.settings.batch_reply_bytes_max:
                return TOO_MANY
            if len(page) >= AT_ONCE_MAX:
                pages.append(pack(page))
                page = []
            yield
        return pack([*pages, pack(page)])

    # --- Messages -----------------------------------------------------------------------------------------------------

    def publish(self, messages: list[bytes], done: Callable[[object], None]) -> None:
        """Sends messages to the subscribers on all nodes, and calls `done` with the number of receivers, or with
        `OutcomeUnknown`. Each message is a packed list of kind, channel and text.

        Raises: `Overloaded` if too many messages wait at this node; `Unavailable` if it belongs to no cluster.
        """
        if self._queued_bytes > self._env.gateway.settings.in_flight_bytes_max // 4:
            raise Overloaded("undelivered published messages hold a quarter of limits.in_flight_bytes_max")
        self._broadcast(messages, done)

    def publish_in_background(self, messages: list[bytes]) -> None:
        """Publishes messages without waiting for their delivery, and ignores errors. It is for scripts, whose reply
        stands whatever becomes of their messages.
        """
        with suppress(RaftCacheError):
            self._broadcast(messages, lambda _: None)

    def _broadcast(self, messages: list[bytes], done: Callable[[object], None]) -> None:
        """Sends packed pub/sub messages to all nodes, this one included, and calls `done` with the total number of
        subscribers that received them.
        """

        def add_up(outcome: list[bytes] | RaftCacheError) -> None:
            done(outcome if isinstance(outcome, RaftCacheError) else sum(map(int, outcome)))

        self.nodes.send_once(_PUBLISH_TOPIC, pack(messages), add_up)

    def _on_messages(self, messages: bytes, done: RelayCallback) -> None:
        """Queues the messages that a node has published for delivery to this node's subscribers. It drops them if the
        queue is too large.
        """
        self.nodes.check_lease()
        if self._queued_bytes > self._env.gateway.settings.in_flight_bytes_max // 2:
            reason = "a published message was dropped: undelivered messages hold half of limits.in_flight_bytes_max"
            self._env.limiter.on_refused("", "", reason)
            done(Overloaded(reason))
        else:
            self.enqueue(self._deliver_all(messages), len(messages), partial(_respond, done))

    def _deliver_all(self, messages: bytes) -> Steps:
        """Delivers a packed list of messages to this node's subscribers, in steps. Returns the number of receivers as
        decimal digits.
        """
        receivers = [0]
        for message in unpack(messages):
            kind, channel, text = unpack(message)
            yield from self.deliver(kind, channel, text, ("", channel), receivers)
        return b"%d" % receivers[0]

    def enqueue(self, delivery: Steps, size: int, done: Callable[[object], None]) -> None:
        """Queues a generator that delivers published messages. It runs after all earlier ones, and `done` gets its
        result or error.

        `size` is the memory of the messages in bytes, which is counted for as long as they are queued.
        """
        self._queue.append((delivery, size + DELIVERY_BYTES, done))
        self._count_queued(size + DELIVERY_BYTES)
        self._maybe_drain()

    def _maybe_drain(self) -> None:
        """Starts delivering the queued pub/sub messages to this node's subscribers, unless that is running already or
        the queue is empty.
        """
        if self._queue and not self._draining:
            self._draining = True
            self._env.pacer.run(self._drain(), self._on_drained)

    def _drain(self) -> Steps:
        """Delivers the queued pub/sub messages to this node's subscribers in order, yielding between steps, until the
        queue is empty.
        """
        while self._queue:
            result = yield from self._queue[0][0]
            self._end_delivery(result)
        return None

    def _on_drained(self, error: object) -> None:
        """Handles the end of a run through the queue of pub/sub deliveries. If the current delivery raised `error`, it
        fails that one, and continues with the rest of the queue.
        """
        if error is not None and self._queue:
            self._end_delivery(error)
        self._draining = False
        self._maybe_drain()

    def _end_delivery(self, result: object) -> None:
        """Removes the finished delivery of pub/sub messages from the head of the queue, stops counting its memory, and
        passes `result`, which may be an error, to its callback.
        """
        _, size, done = self._queue.popleft()
        self._count_queued(-size)
        done(result)

    def _count_queued(self, size: int) -> None:
        """Adds `size` bytes, which may be negative, to the memory of undelivered pub/sub messages and to the node's
        total of bytes in flight.
        """
        self._queued_bytes += size
        self._env.gateway.in_flight.bytes += size

    def deliver(
        self, kind: bytes, channel: bytes, text: bytes, subject: tuple[str, bytes], receivers: list[int]
    ) -> Steps:
        """Sends a message to this node's subscribers, yielding between steps, and adds their number to `receivers[0]`.

        `subject` is what a subscriber must be allowed to read: the namespace and key of a keyspace event, or "" and the
        channel. Only patterns that begin with `KEYSPACE_PREFIX` get keyspace events.
        """
        pattern_prefix = KEYSPACE_PREFIX if subject[0] else b""
        yield from self._push_to_subscribers(kind, channel, [kind + b"message", channel, text], subject, receivers)
        for length in list(self._patterns) if kind == PLAIN else []:
            if length > len(channel):
                continue
            for pattern in list(self._patterns.get(length, {}).get(channel[:length], {}).values()):
                if (
                    pattern.glob.startswith(pattern_prefix)
                    and self._has_reader(pattern, subject)
                    and pattern.matches(channel)
                ):
                    yield from self._push_to_subscribers(
                        PATTERN, pattern.glob, [b"pmessage", pattern.glob, channel, text], subject, receivers
                    )
                yield
        yield
        return None

    def _has_reader(self, pattern: GlobPattern, subject: tuple[str, bytes]) -> bool:
        """Returns whether some subscriber of `pattern` may read `subject` (see `deliver`)."""
        subscribers = self._subscribers[PATTERN].get(pattern.glob, {})
        return any(each.access.may_receive(subject[0], subject[1]) for each in subscribers)

    def _push_to_subscribers(
        self, kind: bytes, name: bytes, parts: list[object], subject: tuple[str, bytes], receivers: list[int]
    ) -> Steps:
        """Pushes the message `parts` to each subscriber of the channel or pattern `name` that may read `subject` (see
        `deliver`), and adds their number to `receivers[0]`. It yields after each, and disconnects those that are too far behind.
        """
        encoded: dict[int, bytes] = {}
        for client in list(self._subscribers[kind].get(name, {})):
            connection = client.connection
            if name not in client.subscriptions.get(kind, {}) or not client.access.may_receive(subject[0], subject[1]):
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


def _subscription_bytes(kind: bytes, name: bytes) -> int:
    """Estimates the memory of one subscription to the channel or pattern `name`."""
    if kind == PATTERN:
        return 3 * SUBSCRIPTION_BYTES + COMPILED_BYTES_PER_BYTE * len(name)
    return SUBSCRIPTION_BYTES + len(name)


def _charge_subscription(client: ClientState, size: int) -> None:
    """Adds `size` bytes, which may be negative, to the memory that is counted for the client's subscriptions."""
    client.subscriptions_bytes += size
    client.charge(size)


def _respond(done: RelayCallback, result: object) -> None:
    """Passes the result of counting subscribers or delivering messages to `done`, which sends it to the node that
    asked. The result must be bytes or an error.
    """
    assert isinstance(result, (bytes, RaftCacheError)), f"{result!r} is not a response for another node"
    done(result)
