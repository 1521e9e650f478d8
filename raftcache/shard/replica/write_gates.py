"""Gates hold writes back at a leader, before they enter the log.

    enqueue ──► queue ──► every gate in force lets the first write pass ──► log entry

Whoever needs writes to wait passes a `WriteGate` to `WriteGates.add`. It stays in that list until it is no
longer in force, so the usual case, an empty list, costs one test. The gates are:

    `ClockGate`       a new leader proposes nothing until it has agreed the shard's time with the voters
    `EvictionGate`    only evictions and renewals pass while eviction has fallen behind
    `RemovalGate`     new data waits while it outruns the removal of flushed or expired keys, and space is short
    `SplitGate`       writes wait for the last step of a split, or while they outrun its copy
    `PaceGate`        writes wait while they outrun a snapshot or a backup on a disk with little room

The gate of the client cache is a `KeyGate`. It is asked last, and takes single writes out of the queue, so that the
writes of other keys pass them. So does `PostponedWrites`, which is asked first.

Rules for a `WriteGate`:
- a gate only delays. It refuses nothing, and a write that waits too long fails at its deadline;
- writes keep their order: those behind a blocked one wait too;
- a gate wakes nobody. The queue is tried again when the replica is stepped, and at each tick.
"""

from typing import Final, Protocol

from raftcache.raft.core import Raft
from raftcache.raft.ready import RaftRole
from raftcache.shard.replica.shard_clock import ShardClock
from raftcache.shard.request import Request
from raftcache.shard.timers import Timers
from raftcache.statemachine.indexes.split_copy_tracker import SplitCopyTracker
from raftcache.statemachine.operations import Evict, KeepAlive, Renew, SetWriteLimit, SplitOperation, Touch

PACE_TICKS: Final = 5
"""For how long a `PaceGate` keeps a limit that is not renewed, as when the node that has set it is down."""
REFILL_SLACK_KEYS: Final = 4096
REFILL_SLACK_BYTES: Final = 4 << 20
"""By how much a shard may grow before a `RemovalGate` closes. It is more than the entries in flight usually add."""
REFILL_WAIT_TICKS: Final = 5
"""The longest time for which a `RemovalGate` stays closed. Making room for one large value may take much longer."""


def is_renewal(request: Request) -> bool:
    """Returns whether `request` only changes when a lease or a key expires."""
    return isinstance(request.operation, (KeepAlive, Touch, Renew))


class WriteGate:
    """The base class of gates. A *gate* is a condition that keeps a leader's queued writes out of its log for a while."""

    def is_in_force(self) -> bool:
        """Returns whether this gate may still block a write. If not, it is dropped until it is added again."""
        raise NotImplementedError

    def blocks(self, request: Request) -> bool:
        """Returns whether the write must wait. It is called only right after `is_in_force` has returned True."""
        raise NotImplementedError


class KeyGate(Protocol):
    """Defers individual writes at a leader because of the keys that they change. Other writes overtake them."""

    def try_defer(self, request: Request) -> bool:
        """Returns whether the gate keeps the write, to refuse it or to pass it to `PendingWrites.resume` later."""

    def has_waiting(self) -> bool:
        """Returns whether any deferred write has yet to pass the gate."""

    def take_all(self) -> list[Request]:
        """Removes and returns all deferred writes that have yet to pass the gate."""


class ClockGate(WriteGate):
    """Blocks all writes until a new leader and its voters have agreed on the shard time, which every entry carries.

    The gate stays in force while the replica does not lead, so that it is in place the moment the replica is elected.
    """

    def __init__(self, raft: Raft, clock: ShardClock) -> None:
        self._raft = raft
        self._clock = clock

    def is_in_force(self) -> bool:
        return self._raft.role is not RaftRole.LEADER or self._clock.synced_term != self._raft.term

    def blocks(self, request: Request) -> bool:
        # A replica that does not lead must not keep writes waiting: they belong to the next leader.
        del request
        return self._raft.role is RaftRole.LEADER


class EvictionGate(WriteGate):
    """Blocks writes while eviction is lagging. Evictions, write limits, renewals and the commands of a split pass."""

    def __init__(self) -> None:
        self.behind = False
        """Whether eviction has fallen behind."""

    def is_in_force(self) -> bool:
        return self.behind

    def blocks(self, request: Request) -> bool:
        return not (isinstance(request.operation, (Evict, SetWriteLimit, SplitOperation)) or is_renewal(request))


class RemovalGate(WriteGate):
    """Blocks writes that add data while the shard has grown during a series of urgent removals (`removal_pacer`).

    It is in force only while a removal is in progress, so writes never wait for space that nobody is freeing.
    """

    def __init__(self, timers: Timers) -> None:
        self._timers = timers
        self._removers: set[object] = set()
        self._lowest_keys = self._lowest_bytes = 0
        """The least that the shard has stored during this series of removals, including dead records."""
        self._has_grown = False
        self._end_tick = 0
        """The tick at which the gate opens and a new series begins. Each step without too much growth postpones it."""

    def begin(self, remover: object, *, keys: int, size: int) -> None:
        """Notes that `remover` begins a step while the shard stores `keys` records of `size` bytes in total."""
        self._removers.add(remover)
        if self._timers.now >= self._end_tick:
            self._lowest_keys, self._lowest_bytes = keys, size
        self._lowest_keys, self._lowest_bytes = min(self._lowest_keys, keys), min(self._lowest_bytes, size)
        self._has_grown = keys - self._lowest_keys > REFILL_SLACK_KEYS or size - self._lowest_bytes > REFILL_SLACK_BYTES
        if not self._has_grown:
            self._end_tick = self._timers.now + REFILL_WAIT_TICKS

    def end(self, remover: object) -> None:
        self._removers.discard(remover)

    def is_in_force(self) -> bool:
        return bool(self._removers) and self._timers.now < self._end_tick

    def blocks(self, request: Request) -> bool:
        return self._has_grown and request.operation.grows() and not isinstance(request.operation, SplitOperation)


class SplitGate(WriteGate):
    """Blocks writes at the leader of a shard that is being split. Writes wait while too many changed records are still
    to be copied, and during the last step of the copy. The commands of the split itself always pass.
    """

    def __init__(self, raft: Raft, tracker: SplitCopyTracker) -> None:
        self.blocks_all = False
        """Whether the split is in its last step, during which nothing else may enter the log."""
        self.changed_bytes_max = 0
        """Writes wait once this many bytes of changed records are still to be copied. 0 means no limit."""
        self.is_removed = False
        """Whether the split has ended, so that the gate never blocks again."""
        self._raft = raft
        self._term = raft.term
        self._tracker = tracker

    def is_in_force(self) -> bool:
        return not self.is_removed and self._raft.term == self._term and self._raft.role is RaftRole.LEADER

    def blocks(self, request: Request) -> bool:
        waits = self.blocks_all or 0 < self.changed_bytes_max <= self._tracker.changed_bytes
        return waits and not isinstance(request.operation, SplitOperation)


class PaceGate(WriteGate):
    """Lets only so many bytes of writes pass until `WritePacer` allows more. The commands of a split always pass."""

    def __init__(self, raft: Raft, timers: Timers) -> None:
        self._raft = raft
        self._timers = timers
        self._bytes_left = 0
        self._end_tick = 0
        self._passed: Request | None = None
        """The last write that was counted. A gate is asked about the same write more than once."""

    def allow(self, size: int) -> None:
        """Replaces the limit by `size` bytes of requests. The last write that passes may exceed it, and then
        uses up as many as `PACE_TICKS` of the next limits.
        """
        debt = max(0, min(-self._bytes_left, PACE_TICKS * size))
        self._bytes_left, self._end_tick = max(0, size) - debt, self._timers.now + PACE_TICKS

    def is_in_force(self) -> bool:
        return self._timers.now < self._end_tick and self._raft.role is RaftRole.LEADER

    def blocks(self, request: Request) -> bool:
        if request is not self._passed and self._bytes_left > 0:
            self._bytes_left -= request.cost_bytes
            self._passed = request
        return request is not self._passed and not isinstance(request.operation, SplitOperation)


class WriteGates:
    """The gates of one replica that may be in force, and the three gates that every replica has."""

    def __init__(self, raft: Raft, clock: ShardClock, timers: Timers) -> None:
        self.clock = ClockGate(raft, clock)
        self.eviction = EvictionGate()
        self.removal = RemovalGate(timers)
        self._listed: list[WriteGate] = [self.clock]
        """The gates that may be in force. It is empty at a leader that holds nothing back."""

    def add(self, gate: WriteGate) -> None:
        """Lets `gate` block queued writes until it is no longer in force. Adding it twice does nothing."""
        if gate not in self._listed:
            self._listed.append(gate)

    def set_evictions_only(self, behind: bool) -> None:
        """Sets whether eviction has fallen behind, so that other writes wait."""
        self.eviction.behind = behind
        self.add(self.eviction)

    @property
    def is_paced(self) -> bool:
        """Whether a `PaceGate` limits the writes."""
        return any(type(gate) is PaceGate and gate.is_in_force() for gate in self._listed)

    def block(self, request: Request) -> bool:
        """Returns whether a gate blocks `request`. Gates that are no longer in force are dropped first."""
        if not self._listed:
            return False
        self._listed = [gate for gate in self._listed if gate.is_in_force()]
        return any(gate.blocks(request) for gate in self._listed)
