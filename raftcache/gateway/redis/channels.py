"""Who on this node has subscribed to what, and the way of a message to them.

Rules of this file:
- messages do not pass the log. Each goes to all nodes, at most once, also that of a shard channel: so no subscription has to move
  with a leader;
- a publisher never waits for a subscriber. One that falls `BACKLOG_BYTES_MAX` behind is disconnected.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.broadcast import Broadcast
from raftcache.gateway.redis.jobs import pack, unpack
from raftcache.gateway.redis.patterns import Pattern
from raftcache.gateway.redis.replies import encode

if TYPE_CHECKING:
    from raftcache.gateway.redis.client import Client
    from raftcache.gateway.redis.front import RedisFront

# The kinds of subscriptions, by the letter with which their commands and replies begin.
PLAIN: Final = b""
PATTERN: Final = b"p"
SHARDED: Final = b"s"

KEYSPACE_PREFIX: Final = b"__key"
BACKLOG_BYTES_MAX: Final = 32 << 20
"""Redis' default `client-output-buffer-limit` for subscribers."""
SUBSCRIPTION_BYTES: Final = 400
"""A dictionary, and an entry in two others."""


def pushed(parts: list[object], protocol: int) -> bytes:
    """An array, which RESP3 marks as being no reply."""
    data = encode(parts, protocol)
    return b">" + data[1:] if protocol == 3 else data


class Channels:
    """See the module. One per node."""

    def __init__(self, front: RedisFront) -> None:
        self.keyspace_subscriptions = 0
        """Those that begin with `KEYSPACE_PREFIX`."""
        self._audiences: dict[bytes, dict[bytes, dict[Client, None]]] = {PLAIN: {}, PATTERN: {}, SHARDED: {}}
        self._patterns: dict[bytes, Pattern] = {}
        self._messages = Broadcast(front.gateway, front.relay, b"redis.publish", self._on_messages)
        self.surveys = Broadcast(front.gateway, front.relay, b"redis.channels", self.survey)

    def subscribe(self, client: Client, kind: bytes, name: bytes) -> None:
        """May be called again."""
        names = client.subscriptions.setdefault(kind, {})
        if name not in names:
            if kind == PATTERN and name not in self._patterns:
                self._patterns[name] = Pattern(name)
            names[name] = None
            self._audiences[kind].setdefault(name, {})[client] = None
            self._count(client, name, 1)

    def unsubscribe(self, client: Client, kind: bytes, name: bytes) -> None:
        """Also from what it has not subscribed to."""
        names, audiences = client.subscriptions.get(kind, {}), self._audiences[kind]
        if name not in names:
            return
        del names[name], audiences[name][client]
        self._count(client, name, -1)
        if not names:
            del client.subscriptions[kind]
        if not audiences[name]:
            del audiences[name]
            if kind == PATTERN:
                del self._patterns[name]

    def forget(self, client: Client) -> None:
        """Ends all its subscriptions."""
        for kind, names in list(client.subscriptions.items()):
            for name in list(names):
                self.unsubscribe(client, kind, name)

    def _count(self, client: Client, name: bytes, change: int) -> None:
        size = change * (SUBSCRIPTION_BYTES + len(name))
        client.subscriptions_bytes += size
        client.hold(size)
        if name.startswith(KEYSPACE_PREFIX):
            self.keyspace_subscriptions += change

    def subscribed_count(self, kind: bytes) -> int:
        """Returns how many channels or patterns of this kind have a subscriber on this node."""
        return len(self._audiences[kind])

    def survey(self, question: bytes) -> bytes:
        """Takes a kind, a pattern and, instead of it, names; gives pairs of name and number of subscribers. All are packed."""
        kind, glob, *names = unpack(question)
        audiences, pattern = self._audiences[kind], Pattern(glob)
        found = set(names) or {name for name in audiences if pattern.matches(name)}
        return pack([pack([name, b"%d" % len(audiences.get(name, {}))]) for name in found])

    # --- Messages -----------------------------------------------------------------------------------------------------

    def publish(self, messages: list[bytes], done: Callable[[int], None]) -> None:
        """Each is kind, channel and text, packed. `done` gets the number of receivers. Raises: see `Broadcast.ask`."""
        self._messages.ask(pack(messages), lambda answers: done(sum(map(int, answers.values()))))

    def publish_unawaited(self, messages: list[bytes]) -> None:
        """For a script, whose reply stands whatever becomes of them."""
        with suppress(RaftCacheError):
            self.publish(messages, lambda _: None)

    def _on_messages(self, messages: bytes) -> bytes:
        return b"%d" % sum([self.deliver(*unpack(message)) for message in unpack(messages)])

    def deliver(self, kind: bytes, channel: bytes, text: bytes, stem: bytes = b"") -> int:
        """To the subscribers here; returns their number. Only patterns that begin with `stem` count."""
        count = self._tell(kind, channel, [kind + b"message", channel, text])
        if kind == PLAIN:
            for name, pattern in list(self._patterns.items()):
                if name.startswith(stem) and pattern.matches(channel):
                    count += self._tell(PATTERN, name, [b"pmessage", name, channel, text])
        return count

    def _tell(self, kind: bytes, name: bytes, parts: list[object]) -> int:
        encoded: dict[int, bytes] = {}
        count = 0
        for client in list(self._audiences[kind].get(name, {})):
            connection = client.connection
            if connection.buffered_bytes() + client.held_bytes - client.subscriptions_bytes > BACKLOG_BYTES_MAX:
                reason = f"a subscriber is more than {BACKLOG_BYTES_MAX} bytes behind"
                client.front.clients.on_refused(connection.address, "", reason)
                self.forget(client)
                connection.abort()
                continue
            if client.protocol not in encoded:
                encoded[client.protocol] = pushed(parts, client.protocol)
            client.push(encoded[client.protocol])
            count += 1
        return count
