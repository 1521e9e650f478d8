"""Defines `SlotRequest`, the unit in which Redis commands travel to a shard, its `Delivery`, and `GatewaySession`,
which numbers the writes.

A slot request holds commands of one client on one slot that take effect together. It waits in the client's
`SlotQueues`. The `Dispatcher` then routes it, which gives it a `Delivery`, and sends it by its `Sender`.
"""

from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.errors import CacheQuotaExceeded, InvalidRequest, NamespaceNotFound, QuotaExceeded, RaftCacheError
from raftcache.flow_control.reservations import SMALL_CALL_BYTES
from raftcache.gateway.redis.dispatch import ordering
from raftcache.gateway.redis.state.access import Origin
from raftcache.gateway.redis.state.client_state import ClientState, PendingReply
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.services import RedisServices
from raftcache.gateway.redis.tracking.client import TrackingClient
from raftcache.gateway.redis.tracking.tracker import Tracker
from raftcache.model.ids import ShardId, Slot
from raftcache.redis.runtime.command_table import FastPath
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.redis.runtime.limits import commands_memory
from raftcache.shard.request import Consistency, ReadIndex, Reply, Request
from raftcache.statemachine.operations import KeyOperation, Put, SessionStamp
from raftcache.statemachine.tables.namespaces import Eviction

MERGED_MAX: Final = 1024
"""The most requests that are merged into one. Their puts fit into the default `limits.session_window`."""

NO_REPLY_MEMORY: Final = "other large calls of this user are using the memory that the reply needs"

WriteQueueKey = tuple[ShardId, str, str, int]
"""The shard, the kind of write, the name of the namespace, and the user."""


class GatewaySession:
    """The Redis server's side of a session with one shard."""

    def __init__(self, number: int) -> None:
        self.id = number
        self.next_sequence = 1
        self.first_unacked = 1
        """The lowest sequence number whose result is still needed. The shard may forget the results of lower ones."""
        self.in_flight_bytes = 0
        """The total `Delivery.size` of the writes that hold a sequence number."""
        self.added_writes = 0
        """How many short writes in flight share the sequence number of another."""
        self.keys_in_flight: dict[bytes, int] = {}
        """The keys of all short writes in flight, combined or not, each with the latest sequence number that writes it."""
        self._released: set[int] = set()
        """The sequence numbers of writes that finished out of order, so that `first_unacked` cannot pass them yet."""

    def assign_sequence(self, request: "SlotRequest") -> None:
        """Gives a write the next sequence number, or one for each of its puts, and counts its bytes as in flight."""
        request.delivery.session, request.delivery.sequence = self, self.next_sequence
        self.next_sequence += request.sender.sequence_count()
        self.in_flight_bytes += request.delivery.size

    def add_to_write(self, numbered: "Delivery", key: bytes, size: int) -> None:
        """Counts a short write of `key` and `size` bytes, which will share the sequence number of `numbered`."""
        assert numbered.keys is not None, "only short writes share a number"
        numbered.keys.append(key)
        numbered.size += size
        self.in_flight_bytes += size
        self.added_writes += 1

    def note_keys(self, numbered: "Delivery") -> None:
        """Adds the keys of a write that is being sent to `keys_in_flight`."""
        for key in numbered.keys or ():
            self.keys_in_flight[key] = numbered.sequence

    def release_sequence(self, request: "SlotRequest") -> None:
        """Releases the sequence number of a write that will not be retried, so the shard may forget its result."""
        sequence, request.delivery.session = request.delivery.sequence, None
        self.in_flight_bytes -= request.delivery.size
        if request.delivery.keys is not None:
            self.added_writes -= len(request.delivery.keys) - 1
            for key in request.delivery.keys:
                if self.keys_in_flight.get(key) == sequence:
                    del self.keys_in_flight[key]
        count = request.sender.sequence_count()
        if sequence != self.first_unacked:
            for each in range(sequence, sequence + count):
                self._released.add(each)
            return
        self.first_unacked += count
        while self._released and self.first_unacked in self._released:
            self._released.remove(self.first_unacked)
            self.first_unacked += 1


class Delivery:
    """The destination to which the `Dispatcher` has routed a request and, for a write, its place in a session there.

    A request gets a new delivery each time it is routed. A write is not routed again while it holds a sequence number,
    because the shard recognises a retry only if it has the same session and number. The requests of a pipeline that are
    merged into one need no delivery of their own.
    """

    def __init__(self, namespace: int, namespaces_epoch: int, slot: Slot, shard: ShardId) -> None:
        self.namespace = namespace
        self.namespaces_epoch = namespaces_epoch
        """The epoch of the namespace list when `namespace` was looked up."""
        self.slot = slot
        """The slot of the request's keys, or the only slot of a pinned namespace."""
        self.shard = shard
        """The shard that owned `slot` when the request was routed, or -1 if this node knew none."""
        self.operation: KeyOperation | None = None
        """The operation in `namespace` that was built from the request's `fast_path`, or None."""
        self.size = 0
        """The approximate bytes that a write takes on its way to the leader. `Sender.prepare` sets it."""
        self.small_reply = False
        """Whether the write's reply is sure to be small, regardless of the stored data. `Sender.prepare` sets it."""
        self.session: GatewaySession | None = None
        """The session with `shard` in which the write holds the number `sequence`, or None while it holds none."""
        self.sequence = 0
        self.keys: list[bytes] | None = None
        """The keys of the short writes (see `merging`) that have the number `sequence`, or None for any other write."""
        self.oldest_unacked = False
        """Whether this was the session's oldest unacknowledged write when it was last sent. If such a write gets
        `SessionWindow`, its sequence number can never be applied, so it is no longer in doubt.
        """
        self.in_doubt = False
        """Whether an attempt with the number `sequence` may have taken effect, or may still do so."""


_UNROUTED: Final = Delivery(0, 0, Slot(0), ShardId(-1))
"""The delivery of all requests that have not been routed yet. It is shared, and must never be changed."""


class RequestOwner:
    """The interface through which the dispatcher calls the maker of a request: `SlotQueues` or a `WriteCombiner`.

    It is a base class and not a `Protocol`, because compiled code calls the methods of a class directly.
    """

    def on_finished(self, request: "SlotRequest") -> None:
        """Notes that `request`, which was in flight, has succeeded or failed. By default, nothing waits for that."""

    def requeue(self, requests: list["SlotRequest"], merged_max: int) -> None:
        """Sends `requests`, which were parts of a merged request, again before any later request of their clients. At
        most `merged_max` of them may be merged next time.
        """
        raise NotImplementedError


class SlotRequest:
    """One client's commands on one slot, which take effect atomically.

    Each time the request is sent is an *attempt*. A write is *in doubt* if a failed attempt may have taken effect.

    The request's database, user and rights are those of its `origin`. The client's protocol does not change while the
    request is in flight.
    """

    def __init__(
        self,
        client: ClientState,
        origin: Origin,
        owner: RequestOwner,
        slot: Slot,
        commands: list[list[bytes]],
        sender: "Sender",
        *,
        writes: bool,
    ) -> None:
        self.client = client
        self.origin = origin
        self.owner = owner
        self.slot = slot
        """The slot of the commands' keys, or `WHOLE_DATABASE` if the database is pinned."""
        self.commands = commands
        """The arguments of each command, with its name first."""
        self.command_bytes = 0
        """The value of `memory`, or 0 if that is not known yet."""
        self.sender = sender
        self.fast_path: FastPath | None = None
        """How to run the request as one operation. Only a request with a single command can have this."""
        self.writes = writes
        self.keys: list[bytes] | None = None
        """The keys if the request is a single command, and otherwise None. They serve to route the request again if its
        database changes between pinned and sharded. That works only if they still share a slot.
        """
        self.merged_max = MERGED_MAX
        """The most parts of a merged request that includes this one. With 1 it is sent by itself."""
        self.is_cheap = False
        """See `PendingReply.is_cheap`."""
        self.is_bulk = False
        """Whether the request belongs to a pipeline of more than `IN_FLIGHT_MAX` commands."""
        self.needs_leader = False
        """Whether the request must go to the leader even if it only reads."""
        self.read_index: ReadIndex | None = None
        """The read index that requeued reads keep. Only the last of them holds it, so that no newer read gets it."""

        # The dispatcher and the sender set these.
        self.deadline_ns = 0
        """When the request has waited for `redis.deadline_ms`, or 0 before it is routed."""
        self.extensions = 0
        """How often the deadline was extended, because a leader that was running the request was lost."""
        self.delivery: Delivery = _UNROUTED
        self.dropped_reply_bytes = 0
        """The size of the last large reply to this read, for which the next attempt needs memory, or 0."""

    def must_drop_reply(self, size: int) -> bool:
        """Returns whether this read must wait and run again, because its client has no memory for a reply of `size`
        bytes. A write cannot run again, so its reply is always accepted.
        """
        if size <= SMALL_CALL_BYTES or self.writes or self.is_blocking():
            return False
        self.dropped_reply_bytes = size
        return not self.client.connection.reserve_for_reply(size)

    def continue_in_doubt_as(self, parts: list["SlotRequest"]) -> None:
        """Replaces this merged write in doubt with its `parts`, each with one of its sequence numbers. They are sent again
        one by one, before any later request for the slot.
        """
        merged = self.delivery
        assert merged.session is not None, "a write in flight has no session"
        merged.session.in_flight_bytes -= merged.size
        for position, part in enumerate(parts):
            part.deadline_ns, part.is_bulk = self.deadline_ns, self.is_bulk
            delivery = part.delivery = Delivery(merged.namespace, merged.namespaces_epoch, merged.slot, merged.shard)
            delivery.session, delivery.sequence = merged.session, merged.sequence + position
            delivery.small_reply, delivery.in_doubt = merged.small_reply, True
        self.owner.requeue(parts, 1)
        self.owner.on_finished(self)

    def memory(self) -> int:
        """Returns the bytes of memory that the commands hold."""
        self.command_bytes = self.command_bytes or commands_memory(self.commands)
        return self.command_bytes

    def slot_queue_key(self) -> int:
        """Identifies the request's database and slot among those of its client."""
        return (self.origin.number << 16) + self.slot

    def write_queue_key(self) -> WriteQueueKey:
        """Identifies the `WriteQueue` of a routed write."""
        kind = "large" if not self.delivery.small_reply else "bulk" if self.is_bulk else "small"
        return self.delivery.shard, kind, self.origin.database, self.origin.user

    def parts(self) -> list["SlotRequest"]:
        """Returns the requests from which this one was merged, or else only itself."""
        return [self]

    def part_starts(self) -> list[int] | None:
        """Returns the value of `LeaderCall.part_starts`."""
        return None

    def pending_reply(self) -> PendingReply | None:
        """Returns the reply of the pipelined command or EXEC to which this request belongs, if there is just one."""
        return None

    def short_write_key(self) -> bytes | None:
        """Returns the key if the request is a short write (see `merging`), and otherwise None."""
        return None

    def is_combined(self) -> bool:
        """Returns whether the request's parts belong to different clients. `client` is then that of the first part."""
        return False

    def is_blocking(self) -> bool:
        """Returns whether the request runs a command such as BLPOP: it is retried only in doubt, and without a deadline."""
        return False

    def waiter_id(self) -> int:
        """Returns the `KeyWaiter.id` of the blocked client whose attempt this is, or 0."""
        return 0

    def is_withdrawn(self) -> bool:
        """Returns whether the request must not be sent, or not again, because nobody would get its reply."""
        return self.client.has_given_up()

    def on_wait_hint(self, wait_hint: list[bytes]) -> None:
        """Receives what is needed to repeat a read such as XREAD that has found nothing. It precedes `succeed`."""

    def on_messages(self, messages: list[bytes], positions: list[int] | None) -> None:
        """Passes the pub/sub messages of the request's scripts to the client, which publishes them. It precedes
        `succeed`. `positions` is `LeaderResult.message_positions`.
        """
        pending = self.pending_reply()
        assert pending is not None, "only a client's own command can run a script"
        ordering.publish_in_order(self.client, pending, messages)

    def succeed(self, replies: list[bytes]) -> None:
        """Receives the encoded reply of each of the request's commands, in order."""
        raise NotImplementedError

    def fail(self, error: RaftCacheError) -> None:
        """Receives the error with which the whole request has failed. There will be no replies."""
        raise NotImplementedError


class Sender:
    """One way of sending a `SlotRequest` to its shard, such as a fast path or a leader call. See the module `senders`."""

    def prepare(self, request: SlotRequest, limits: LimitsSection) -> bool:
        """Translates the commands for the namespace of `request.delivery`, and for a write sets its `size` and
        `small_reply`. Returns False if this sender cannot express the commands. It is called before each attempt,
        except to retry a write whose outcome is unknown.

        Raises: `CommandError` or `RaftCacheError` if a command is invalid or too large.
        """
        raise NotImplementedError

    def sequence_count(self) -> int:
        """Returns how many consecutive sequence numbers a write takes in its session."""
        return 1

    def groupable_put(self, request: SlotRequest) -> Put | None:
        """Returns the request's put if it may be batched with the puts of other requests, and otherwise None."""
        return None

    def send(self, context: "SenderContext", request: SlotRequest, stamp: SessionStamp | None) -> None:
        """Sends one attempt to the shard of `request.delivery`. A read has no `stamp`."""
        raise NotImplementedError

    def on_reply(self, context: "SenderContext", request: SlotRequest, reply: Reply) -> None:
        """Handles the node's reply to an operation that `send` has submitted, and reports the outcome to `context`."""
        raise NotImplementedError

    def is_session_result(self, request: SlotRequest, error: RaftCacheError) -> bool:
        """Returns whether the session caches `error` as the write's result, so that no attempt has taken effect."""
        return isinstance(error, (InvalidRequest, QuotaExceeded, NamespaceNotFound))

    def on_refused(self, request: SlotRequest, error: RaftCacheError) -> bool:
        """Handles an attempt that failed with `error` and had no effect. It may switch `request` to another sender.
        Returns True if the new sender avoids the error, so that the request must be sent again at once.
        """
        return False


class SenderContext:
    """The interface through which a `Sender` calls the `Dispatcher`. Like `RequestOwner`, it is no `Protocol`."""

    def __init__(self, services: RedisServices, tracker: Tracker) -> None:
        self.services = services
        self.env: RedisEnv = services.env
        self.tracker: Tracker = tracker
        self.tracking: dict[ClientState, TrackingClient] = tracker.clients
        """The clients that have switched CLIENT TRACKING on. While there are none, `tracker` is never called."""

    def consistency_of(self, slot_request: SlotRequest) -> Consistency:
        """Returns how fresh the state must be that a request sees."""
        client = slot_request.client
        # A stale read could miss a change that tracking has reported already, or that precedes a WATCH.
        if client.consistency is Consistency.STALE and not (client in self.tracking or client.transaction.namespace):
            return Consistency.LINEARIZABLE if slot_request.writes else Consistency.STALE
        return Consistency.LINEARIZABLE

    def send(self, slot_request: SlotRequest) -> None:
        """Queues a request. Its `succeed` or `fail` is called in a later event-loop iteration."""
        raise NotImplementedError

    def submit(self, sender: Sender, slot_request: SlotRequest, request: Request) -> None:
        """Queues `request` for submission to the node, and sets its token so that the reply goes to `sender`."""
        raise NotImplementedError

    def call_leader(self, slot_request: SlotRequest, call: LeaderCall) -> None:
        """Sends `call` to its shard's leader. A response goes to the request's sender, and an error to `on_error`."""
        raise NotImplementedError

    def record_reply_size(self, slot_request: SlotRequest, size: int) -> None:
        """Reports the size of a write's reply, in bytes. The write queue uses it to limit the writes in flight. Each
        part of a combined call counts as a reply of its own.
        """
        raise NotImplementedError

    def succeed(self, slot_request: SlotRequest, replies: list[bytes]) -> None:
        """Completes a request with the encoded `replies` of its commands, and lets the next for its slot start."""
        raise NotImplementedError

    def quota_error(self, slot_request: SlotRequest, message: str) -> QuotaExceeded:
        """Returns the error for a request that exceeds a quota. Its class says whether the database has a policy."""
        namespace = self.services.databases.find(slot_request.origin.database)
        evicts = namespace is not None and namespace.eviction is not Eviction.NONE
        return CacheQuotaExceeded(message) if evicts else QuotaExceeded(message)

    def fail(self, slot_request: SlotRequest, error: RaftCacheError) -> None:
        """Ends a request with `error`, or with `OutcomeUnknown` if one of its attempts may have taken effect."""
        raise NotImplementedError

    def on_error(self, slot_request: SlotRequest, error: RaftCacheError) -> None:
        """Retries a request whose attempt has failed with `error`, or fails it for good."""
        raise NotImplementedError
