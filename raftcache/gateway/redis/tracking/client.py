"""The options of one client that has sent CLIENT TRACKING ON, and the delivery of its invalidations.

Rules of this file:
- Invalidations are collected until the connection's next turn, and leave as one message. Too many become one null
  invalidation.
- A message follows the replies of the commands that have started. So no client caches a reply whose invalidation it has
  got already. That holds for a redirected message too, as far as the order of writes to two sockets can ensure it.
- A message names only keys that its receiver may read at that moment, and is redirected only within one user.
- A client whose user or rights have changed gets the null invalidation.
"""

from dataclasses import dataclass, field
from typing import Final

from raftcache.auth.permissions import PrefixSet
from raftcache.gateway.redis.state.access import RETRY_SECONDS
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.pubsub.subscriptions import BACKLOG_BYTES_MAX, encode_push
from raftcache.gateway.redis.tracking.table import DatabaseKey
from raftcache.redis.protocol.replies import keyword
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.tables.changes import Change, ChangeKind

INVALIDATION_CHANNEL: Final = b"__redis__:invalidate"
"""The channel on which a RESP2 subscriber gets the invalidations that are redirected to it."""
QUEUED_KEY_BYTES: Final = 128
"""The memory overhead in bytes of each key that is queued for invalidation, on top of the key's length."""
MESSAGE_BYTES_MAX: Final = 512 << 10
"""The memory limit for the keys of one invalidation message. Beyond it, all keys are invalidated instead. It allows
about 4,000 short keys, which take a few milliseconds to send.
"""
OWN_VALUES_MAX: Final = 128
"""The most SETs that are remembered to recognise a NOLOOP client's own writes. That suffices, because a connection
never has more commands in flight.
"""


@dataclass(slots=True)
class TrackingOptions:
    """The options of CLIENT TRACKING ON, under Redis' names. `redirect` is a client id, or 0 for none."""

    bcast: bool = False
    optin: bool = False
    optout: bool = False
    noloop: bool = False
    redirect: int = 0
    prefixes: tuple[bytes, ...] = ()


@dataclass(slots=True)
class _Invalidation:
    """The content of one invalidation message that is not sent yet."""

    keys: dict[DatabaseKey, None] = field(default_factory=dict)
    is_null: bool = False
    """Whether the message invalidates all keys, so that `keys` does not matter."""
    held_bytes: int = 0


class TrackingClient:
    """The state of CLIENT TRACKING for one Redis client. It collects the client's invalidations and sends them."""

    def __init__(self, client: ClientState, connected: dict[int, ClientState], options: TrackingOptions) -> None:
        """`connected` holds all Redis clients of the node by id. The target of REDIRECT is looked up in it."""
        self.client = client
        self.options = options
        self.reader = 0
        """The number that stands for the client in the `TrackingTable`, or 0 after its tracking has ended."""
        self.is_confirmed = False
        """Whether CLIENT TRACKING ON has succeeded. Before that, the client has cached nothing."""
        self.caching = False
        """Whether CLIENT CACHING applies to the current command or transaction."""
        self.has_tracked_script = False
        """Whether the client has run a script whose reads it may cache."""
        self.is_redirect_broken = False
        self._connected = connected
        self._identity = self._current_identity()
        self._after_client_command = False
        self._collecting: _Invalidation | None = None
        self._sealed: _Invalidation | None = None
        """The next invalidation message to send. It takes no more keys. With REDIRECT, it waits until this client has
        the replies to all commands that it began by the time `_sealed_ns`.
        """
        self._sealed_ns = 0
        self._retry_scheduled = False
        self._own_values: dict[int, int] = {}
        """The client's own writes, as hash of key to hash of value, so that NOLOOP can suppress their invalidations.
        Each is kept until its change is reported.
        """

    def on_command(self, name: bytes) -> None:
        """Notes that the client starts the command `name`. As in Redis, the effect of CLIENT CACHING ends after the
        next transaction, or the next command other than CLIENT.
        """
        if not (self._after_client_command or self.client.transaction.open):
            self.caching = False
        self._after_client_command = keyword(name) == b"CLIENT"

    def tracks_reads(self) -> bool:
        """Returns whether the keys that the current command reads must be entered into the `TrackingTable`."""
        return not self.options.bcast and self.caching == self.options.optin

    # --- NOLOOP -------------------------------------------------------------------------------------------------------

    def remember_own_value(self, key: DatabaseKey, value: bytes) -> None:
        """Notes that the client sets `key` to `value`, so that `is_own_change` recognises the change."""
        self._own_values[hash(key)] = hash(value)
        if len(self._own_values) > OWN_VALUES_MAX:
            del self._own_values[next(iter(self._own_values))]

    def forget_own_value(self, key: DatabaseKey) -> None:
        """Forgets which value this client wrote to `key`, so that NOLOOP does not suppress the key's next invalidation."""
        self._own_values.pop(hash(key), None)

    def forget_own_values(self) -> None:
        """Forgets the values that the client has set, so that it is told of their changes despite NOLOOP."""
        self._own_values.clear()

    def is_own_change(self, key: DatabaseKey, change: Change) -> bool:
        """Returns whether `change` is this client's own SET of `key`, and forgets that SET.

        A change does not name its writer, so it counts as the client's own if it stores the same value.
        """
        expected = self._own_values.pop(hash(key), None)
        entry = change.after() if expected is not None and change.kind is ChangeKind.PUT else None
        return entry is not None and entry.value_type is ValueType.STRING and hash(entry.value) == expected

    # --- Invalidations ------------------------------------------------------------------------------------------------

    def readable_in(self, namespace: str) -> PrefixSet:
        """Returns the keys of `namespace` that the client may read."""
        return self.client.access.permissions.in_namespace(namespace).readable

    def has_null_queued(self) -> bool:
        """Returns whether an invalidation of all keys is queued, which makes invalidating single keys needless."""
        return self._collecting is not None and self._collecting.is_null

    def invalidate(self, key: DatabaseKey) -> None:
        """Queues the invalidation of `key`, unless the client may not read it."""
        self.forget_own_value(key)
        if self.has_null_queued() or not (self.is_confirmed and self.client.access.may_receive(*key)):
            return
        message = self._collecting = self._collecting or _Invalidation()
        if message.held_bytes + len(key[1]) > MESSAGE_BYTES_MAX:
            self.invalidate_all()
        elif key not in message.keys:
            message.keys[key] = None
            message.held_bytes += QUEUED_KEY_BYTES + len(key[1])
            self.client.charge(QUEUED_KEY_BYTES + len(key[1]))

    def invalidate_all(self) -> None:
        """Queues the null invalidation, which tells the client to drop all its copies."""
        self.forget_own_values()
        if self.is_confirmed:
            self._collecting = self._collecting or _Invalidation()
            self._collecting.is_null = True
            self.client.connection.request_turn()

    def end(self) -> None:
        """Drops the queued invalidations, and accepts no further ones."""
        if held_bytes := sum(each.held_bytes for each in (self._collecting, self._sealed) if each is not None):
            self.client.charge(-held_bytes)
        self.reader, self.is_confirmed, self._collecting, self._sealed = 0, False, None, None

    def send_invalidations(self, now_ns: int) -> None:
        """Sends the queued invalidations. The connection calls it before it writes its replies.

        An invalidation stays queued while the client's or the receiver's rights are not current. A redirected one also
        waits until this client's earlier commands have their replies.
        """
        client = self.client
        if not client.access.is_current():
            return
        if self._identity != (identity := self._current_identity()):
            self.invalidate_all()
        self._identity = identity
        while (message := self._sealed or self._collecting) is not None:
            if self._sealed is None:
                self._sealed, self._sealed_ns, self._collecting = message, now_ns, None
            receiver = self._connected.get(self.options.redirect or client.id)
            if receiver is not client and client.replies.is_running_since(self._sealed_ns):
                return
            if receiver is not None and not receiver.access.is_current():
                self._schedule_retry()
                return
            self._sealed = None
            client.charge(-message.held_bytes)
            if receiver is not None and not self.is_redirect_broken and may_redirect(client, receiver=receiver):
                self._send(message, receiver)
            elif self.options.redirect:
                self.is_redirect_broken = True
                if client.protocol == 3:
                    _push(client, [b"tracking-redir-broken", self.options.redirect])

    def send_invalidations_now(self, now_ns: int) -> None:
        """Like `send_invalidations`, for a client without REDIRECT. If its rights are not current, it gets the null
        invalidation, which needs no rights.
        """
        if self.client.access.is_current():
            self.send_invalidations(now_ns)
        else:
            self._send(_Invalidation(is_null=True), self.client)

    def _send(self, message: _Invalidation, receiver: ClientState) -> None:
        """Sends `message`. As in Redis, a RESP2 client gets it only as a subscriber and the target of REDIRECT."""
        is_named = not message.is_null and all(receiver.access.may_receive(*key) for key in message.keys)
        keys = [key for _, key in message.keys] if is_named else None
        if receiver.protocol == 3:
            _push(receiver, [b"invalidate", keys])
        elif self.options.redirect and receiver.subscriptions:
            _push(receiver, [b"message", INVALIDATION_CHANNEL, keys])

    def _current_identity(self) -> object:
        """Returns the client's user and rights, and whether they are usable. Any change invalidates its whole cache."""
        access = self.client.access
        return access.usable, access.permissions.user_id, access.permissions.rights

    def _schedule_retry(self) -> None:
        """Schedules another call of `send_invalidations`, because the receiver's rights are not known yet."""

        def retry() -> None:
            self._retry_scheduled = False
            self.client.connection.request_turn()

        if not self._retry_scheduled:
            self._retry_scheduled = True
            self.client.env.loop.call_later(RETRY_SECONDS, retry)


def may_redirect(client: ClientState, *, receiver: ClientState) -> bool:
    """Returns whether the invalidations of `client` may be redirected to `receiver`. Both must have the same user,
    unless access control is off.
    """
    is_same_user = receiver.access.permissions.user_id == client.access.permissions.user_id
    return is_same_user or not client.env.gateway.authorizer.enabled


def _push(receiver: ClientState, parts: list[object]) -> None:
    """Pushes a message, or disconnects a `receiver` that is too far behind, which then clears its cache."""
    connection = receiver.connection
    if connection.buffered_bytes() > BACKLOG_BYTES_MAX:
        reason = f"a receiver of invalidations is more than {BACKLOG_BYTES_MAX} bytes behind"
        receiver.env.limiter.on_refused(connection.address, "", reason)
        connection.abort()
    else:
        receiver.push(encode_push(parts, receiver.protocol))
