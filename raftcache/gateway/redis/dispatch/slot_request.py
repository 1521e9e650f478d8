"""Defines `SlotRequest`, the unit in which Redis commands travel to a shard, and `GatewaySession`, which numbers the
writes among them.

A slot request holds commands of one client on one slot that take effect together. It waits in the client's
`SlotQueues`, and the `Dispatcher` then sends it.
"""

from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.execution.command_table import NativeOp
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.ids import ShardId, Slot
from raftcache.statemachine.operations import DeleteKeys, KeyOperation, PutMany


class GatewaySession:
    """The Redis server's side of a write session in one shard. It gives each write a sequence number, by which the
    shard recognises a retry and applies the write only once.
    """

    def __init__(self, shard: ShardId, number: int) -> None:
        self.shard = shard
        self.id = number
        self.next_sequence = 1
        self.first_unacked = 1
        """The lowest sequence number whose result is still needed. The shard may forget the results of lower ones."""
        self.in_flight_bytes = 0
        """The total `SlotRequest.size` of the writes that hold a sequence number."""
        self._released: set[int] = set()
        """The sequence numbers above `first_unacked` that have been released."""

    def assign_sequence(self, request: "SlotRequest") -> None:
        """Gives the write `request` the session's next sequence number, by which the shard recognises its retries, and
        counts its bytes as in flight. A request with `puts` takes a number for each.
        """
        request.session, request.sequence = self, self.next_sequence
        self.next_sequence += request.sequence_count()
        self.in_flight_bytes += request.size

    def release_sequence(self, request: "SlotRequest") -> None:
        """Releases the sequence number of a write that will not be retried again. If possible it advances
        `first_unacked`, the number below which the shard may forget the results that it keeps for retries.
        """
        sequence, request.session = request.sequence, None
        self.in_flight_bytes -= request.size
        count = request.sequence_count()
        if sequence != self.first_unacked:
            for each in range(sequence, sequence + count):
                self._released.add(each)
            return
        self.first_unacked += count
        while self._released and self.first_unacked in self._released:
            self._released.remove(self.first_unacked)
            self.first_unacked += 1


class RequestOwner:
    """The interface by which the sender of Redis requests tells a connection's queues that a request has finished or
    timed out, so that they can start or fail the next. `SlotQueues` implements it.

    It is a base class and not a `Protocol`, because compiled code calls the methods of a class directly.
    """

    def on_finished(self, slot: Slot) -> None:
        """Notes that the request in flight for `slot` has succeeded or failed."""
        raise NotImplementedError

    def requeue_unmerged(self, requests: list["SlotRequest"]) -> None:
        """Puts the parts of a merged request at the head of their slot's queue, to be sent one by one."""
        raise NotImplementedError

    def time_out_overflow(self) -> None:
        """Notes that one request of the connection has reached its deadline. The requests that are held back because
        too many are in flight then fail too, instead of each waiting for its own deadline.
        """
        raise NotImplementedError


class SlotRequest:
    """One or more Redis commands of one client on one slot, which take effect atomically, with the state of their
    delivery.

    Subclasses define where the replies go. The client's namespace and protocol do not change while the request is in
    flight.
    """

    def __init__(
        self,
        client: ClientState,
        owner: RequestOwner,
        slot: Slot,
        commands: list[list[bytes]],
        native_op: NativeOp | None,
        *,
        writes: bool,
    ) -> None:
        self.client = client
        self.owner = owner
        self.slot = slot
        """The slot of the commands' keys, or `WHOLE_DATABASE` if the database is pinned."""
        self.commands = commands
        """The arguments of each command, with its name first."""
        self.native_op = native_op
        """How to run the request as one native operation. Only a request with a single command can have this."""
        self.writes = writes
        self.keys: list[bytes] | None = None
        """The keys, if the request is a single command. It may go on after a conversion if they still share a slot."""
        self.watch_versions: list[bytes] | None = None
        """The version tags of the keys that the transaction has watched, if any. They become
        `LeaderCall.watch_versions`.
        """
        self.packed_keys = b""
        """The keys of a DEL that is sent as a `DeleteKeys` operation, in its format. Each gets a reply of its own."""
        self.unmergeable = False
        """Whether the request must be sent by itself, and not merged with other requests for its slot."""
        self.parts: list[SlotRequest] | None = None
        """The queued requests of which this one consists, and which could also run one by one, or None."""
        self.timed_out = False
        """Whether the request must fail without being sent, because another request of its client has reached its
        deadline.
        """
        self.blocking = False
        """Whether the request is an attempt of a blocking command such as BLPOP. It is then repeated only while it is
        in doubt, but beyond its deadline, until it `is_withdrawn`.
        """

        # The dispatcher sets these.
        self.begun_ns = 0
        self.namespace = 0
        self.namespaces_epoch = 0
        """The epoch of the list of namespaces in which `namespace` was looked up. A write in doubt keeps both."""
        self.routed_slot = slot
        """The slot in which `namespace` stores the commands' keys."""
        self.shard = ShardId(-1)
        """The shard that owned `routed_slot` when the request was last routed."""
        self.operation: KeyOperation | DeleteKeys | None = None
        """The native operation that was built from `native_op` or `packed_keys`, or None if the commands are sent to
        the leader as a `LeaderCall`.
        """
        self.puts: PutMany | None = None
        """The operation that is sent instead of a `LeaderCall` if all `parts` are unconditional puts, or None."""
        self.awaits_recall = False
        """Whether the write was refused because a client caches its key, or that of a put which was sent with it."""
        self.reads_failed = False
        """Whether sending `parts` as separate native reads has failed, so that the request must be sent as a
        `LeaderCall`.
        """
        self.size = 0
        """The approximate bytes that a write takes on its way to the leader."""
        self.small_reply = False
        """Whether the reply of this write is small whatever data is stored. It selects the write's `WriteQueue`."""
        self.session: GatewaySession | None = None
        self.sequence = 0
        self.oldest_unacked = False
        """Whether the last attempt had the session's lowest unacknowledged sequence number."""
        self.in_doubt = False
        """Whether an attempt with the current `sequence` may have taken effect, or may still do so."""
        self.wait_hint: list[bytes] | None = None
        """If a blocking read such as XREAD has found nothing, this has the shard's revision at that time, and then the
        last arguments with which to repeat the read. It is None until the leader has responded.
        """

    def is_withdrawn(self) -> bool:
        """Returns whether a `blocking` request must not be sent, or not again, because nobody would get its reply."""
        return False

    def sequence_count(self) -> int:
        """Returns how many consecutive sequence numbers the write takes in its session."""
        return 1 if self.puts is None else len(self.puts.keys)

    def succeed(self, replies: list[bytes]) -> None:
        """Receives the encoded reply of each of the request's commands, in order."""
        raise NotImplementedError

    def fail(self, error: RaftCacheError) -> None:
        """Receives the error with which the whole request has failed. There will be no replies."""
        raise NotImplementedError
