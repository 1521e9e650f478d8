"""`BatchView`: the keys of one slot as a batch of leader calls has left them so far. `slot_view` explains the layers."""

from raftcache.errors import KeyInFlight, Unavailable
from raftcache.model.ids import Slot
from raftcache.node.replica_reader import ReplicaReader
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.redis.runtime.lookahead import Lookahead
from raftcache.redis.runtime.read_write_set import ReadWriteSet
from raftcache.shard.client_cache.written_keys import WrittenKeys, written_by
from raftcache.statemachine.operations import KeyEntry, Operation, OptimisticCommit
from raftcache.statemachine.tables.namespace_table import CREATIONS_TAG_BYTES


class BatchView:
    """The state that the calls of one run of a batch share. It is dropped if the batch must run again."""

    def __init__(self, reader: ReplicaReader, calls: list[LeaderCall]) -> None:
        self.reader = reader
        self.slot: Slot = calls[0].slot
        self.namespace = calls[0].namespace
        self.lookahead = Lookahead(calls)
        self.keys = ReadWriteSet()
        """What the calls that have ended have read and changed."""
        self.peeked: dict[bytes, KeyEntry | None] = {}
        """The keys that `SlotView.peek` has read from the shard, each until its first regular read."""
        self.stored_bytes = 0
        """The total size of the values that were read from the shard, whether they were kept or not."""
        self.held_bytes = 0
        """The memory of the calls that have ended."""
        self.changed_pages = 0
        """The number of pages of collections that those calls have changed."""
        self.key_set = b""
        """Makes the commit fail if the keys that a call has listed or counted have changed; b"" if there was no such
        call.

        It holds the namespace's key set tag, which changes when a key is created or removed. If the calls have only
        listed keys, it holds just the part of the tag that detects created keys.
        """
        self._whole_key_set = b""
        self.watched_absent: list[bytes] = []
        """The absent keys that the calls watch. A commit would not notice that one is created and deleted again."""
        self.receivers: dict[tuple[bytes, bytes], int] = {}
        """The receivers that scripts have counted, by kind and channel. Each count was taken after all calls arrived."""
        self.in_flight_keys: list[set[bytes]] = []
        """The keys of each earlier batch whose commit was in flight when this run began."""
        self.awaited_keys: set[bytes] | None = None
        """The item of `in_flight_keys` that has last caused `KeyInFlight`."""
        self.filled_keys: list[bytes] = []
        """The keys of the collections that the calls have changed in a way that may wake a blocked client."""
        self.claimed_keys: set[bytes] = set()
        """The keys that the blocked clients which this batch has woken will change. The set is replaced, and never
        changed.
        """

    def check_not_in_flight(self, key: bytes | None) -> None:
        """Raises `KeyInFlight` if the commit of an earlier batch may change `key`, or with None, any key."""
        for keys in reversed(self.in_flight_keys):
            if key is None or key in keys:
                self.awaited_keys = keys
                raise KeyInFlight("the command reads a key that an earlier commit is changing")

    def require_key_set(self, *, with_count: bool) -> int:
        """Makes the commit fail if a key is created in the pinned namespace meanwhile. With `with_count`, a removed key
        makes it fail too. Returns the namespace's number of stored keys, as of the first call of this method.
        """
        self.check_not_in_flight(None)
        tag = self._whole_key_set = self._whole_key_set or self.reader.key_set_tag(self.namespace)
        self.key_set = tag if with_count else self.key_set or tag[:CREATIONS_TAG_BYTES]
        return int.from_bytes(tag[CREATIONS_TAG_BYTES:], "big")

    def watches_hold(self, unapplied: list[Operation]) -> bool:
        """Returns whether no key of `watched_absent` was written since the batch began, and none may be by the
        `unapplied` writes. Only a leader that has stayed in its term knows all of those.
        """
        since = dict.fromkeys(self.watched_absent, self.reader.revision)
        if not since:
            return True
        try:
            self.reader.check_replica()
        except Unavailable:
            return False
        for operation in unapplied:
            if isinstance(operation, OptimisticCommit) and operation.part_count:
                if operation.slot == self.slot and operation.namespace == self.namespace:
                    return False
            elif isinstance(written := written_by(operation), WrittenKeys):
                if written.namespace == self.namespace and any(key in since for key in written.keys):
                    return False
        return not self.reader.may_have_put(self.namespace, since)
