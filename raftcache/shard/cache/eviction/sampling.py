"""Chooses victims from samples of the stored keys, for a policy that has no complete order.

    windows of adjacent keys ──► credits ──► the records of the least used ──► the worst eighth ──► `sampled_victims`

Redis samples single keys. Here that would cost a disk read for each, so a sample consists of a few *windows*. A window
has the keys of one leaf of the Merkle tree, which share their pages and are verified together. The keys are ranked by
their credit in the `UseSketch`, and equal ones by their last write. After a restart of all nodes, that revision is all
that is known.

The windows are spread over the whole namespace. One sweep in key order would be simpler, but adjacent keys often have
the same age, as with timestamps in their names. A sweep would then evict new keys as often as old ones.

Rules of this file:
- a record is read only if its key may become a victim, and large values are not read just to compare their age;
- one window of each sample follows a *hand* through the keys in order. So every key is found in the end, even one that
  is only in the memtable;
- where few keys have a TTL, a volatile policy takes its sample from the expiry index;
- a node takes one step of about a millisecond at a time, round-robin over its policies, and waits for no page.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.errors import NotCached
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.indexes.eviction_policy import EvictionPolicy
from raftcache.statemachine.indexes.expiry_queues import NEVER, VOLATILE
from raftcache.statemachine.merkle.tree import LEAF_RECORDS_MAX
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, data_prefix
from raftcache.statemachine.model.records import require_cached
from raftcache.statemachine.tables.eviction import evictable_keys_max, is_tracked_by, policy_for_victims
from raftcache.statemachine.tables.keys import KeyTable

WINDOWS: Final = 12
"""The number of windows in a sample."""
STEP_WINDOWS: Final = 4
"""The number of windows that one step adds to a sample."""
WINDOW_KEYS: Final = LEAF_RECORDS_MAX
"""The most keys in a window. A leaf is about two thirds full, so a sample has about a thousand keys."""
KEYS_PER_VICTIM: Final = 8
"""One in this many sampled keys is evicted. Sampling twice as many for each victim would not raise the hit ratio."""
SAMPLE_VICTIMS_BYTES_MAX: Final = 4 << 20
"""About the most record bytes of the victims of one sample. They should still be cached when they are evicted."""
READ_BYTES_PER_VICTIM: Final = 8 << 10
"""About the most record bytes that are read for each victim, to find the oldest among keys of equal credit."""
STEP_RECORDS: Final = 128
"""The most records that one step reads."""
PROBED_STEP_RECORDS: Final = 32
"""A step reads fewer records if each must be probed first, which costs several times as much as reading it."""
STEP_BYTES: Final = 1 << 20
"""A step ends early when its records reach this size."""
SPARSE_RATIO: Final = 32
"""The evictable keys are sparse if the namespace has over this many times their number or their bytes."""
EXPIRING_KEYS: Final = 256
"""The size of a sample from the expiry index, which reads the record of each key."""

_GOLDEN_STEP: Final = 0x9E3779B9
"""The golden ratio in 32 bits. Its multiples cover a range more evenly than random numbers do."""


class VictimSampler:
    """Samples the keys of one namespace at one replica, and adds victims to its policy."""

    def __init__(self, table: KeyTable, namespace: int, policy: EvictionPolicy) -> None:
        self.table = table
        self.namespace = namespace
        self.policy = policy
        self._prefix = data_prefix(namespace)
        self._end = data_prefix(namespace + 1)
        self._hand = self._prefix
        """The record key at which the next window in key order begins."""
        self._keys: dict[bytes, None] = {}
        """The stored keys of the sample that is being collected."""
        self._windows = 0
        """How many windows that sample has."""
        self._position = table.revision * _GOLDEN_STEP & 0xFFFFFFFF
        """Where in the namespace the last window was, as a fraction of 2^32."""
        self._value_bytes = 0
        """The most bytes of values that are requested with each window. If it is 0, each record is probed by itself."""
        self._unread: list[bytes] = []
        """The keys of a collected sample whose records must still be read, the next one last."""
        self._victim_count = 0
        """How many victims the collected sample should yield."""
        self._windows_failed = False
        """Whether the last sample of windows contained no evictable key. The namespace's counters cannot predict that,
        because they count hashes with only field TTLs as evictable.
        """

    def can_add_victims(self) -> bool:
        """Returns False if every evictable key is a victim already. The expiry index begins with the same keys until
        they are evicted, so it is sampled only when no victim is left.
        """
        count = len(self.policy.sampled_victims)
        return count < evictable_keys_max(self.table, self.namespace) and not (count and self._is_sparse())

    def step(self) -> None:
        """Takes the next step of a sample. Raises: `NotCached`, `Corruption`, `StateLost`."""
        if self._unread:
            self._read_records()
            if not self._unread:
                self._choose_victims()
        elif self._is_sparse() and (keys := self._expiring_keys()):
            self._value_bytes = 0
            self._rank(keys, are_evictable=True)
            self._windows_failed = False
        else:
            self._add_windows()
            if self._windows >= WINDOWS or len(self._keys) >= self.table.namespaces.usage(self.namespace).keys:
                keys, self._keys, self._windows = list(self._keys), {}, 0
                self._rank(keys, are_evictable=False)

    def _expiring_keys(self) -> list[bytes]:
        """Returns some of the evictable keys that expire soonest. Raises: `NotCached`, `Corruption`, `StateLost`."""
        expiries = self.table.indexes.expiries
        keys, is_finished = expiries.soonest(self.namespace, VOLATILE, NEVER, EXPIRING_KEYS, may_sample=True)
        require_cached(is_finished or bool(keys))
        return keys

    def _is_sparse(self) -> bool:
        """Returns whether the policy is volatile, and windows would contain hardly any key that it may evict."""
        used, evictable = self.table.namespaces.usage(self.namespace), self.table.namespaces.evictable(self.namespace)
        return self.policy.is_volatile and (
            self._windows_failed
            or SPARSE_RATIO * evictable_keys_max(self.table, self.namespace) < used.keys
            or SPARSE_RATIO * evictable.record_bytes < used.record_bytes - used.paged_bytes()
        )

    def _add_windows(self) -> None:
        """Adds the next windows to the sample. Raises: `NotCached`, `Corruption`, `StateLost`."""
        records, keys = self.table.records, self.table.namespaces.usage(self.namespace).keys
        if not self._windows:
            are_small = self.table.namespaces.keys_within(self.namespace, READ_BYTES_PER_VICTIM) >= KEYS_PER_VICTIM
            self._value_bytes = STEP_BYTES if are_small else 0
        first = self._records_before(self._prefix)
        stored = self._records_before(self._end) - first
        if 2 * stored < keys or keys <= WINDOWS * WINDOW_KEYS // 2:
            # The tree does not know most of the keys yet, or one sample can have all.
            most = STEP_WINDOWS * WINDOW_KEYS
            require_cached(records.request_range(self._hand, self._end, most, self._value_bytes))
            self._add_at_hand(self._end, most)
        else:
            self._add_leaves(first, stored)
        self._windows += STEP_WINDOWS

    def _records_before(self, record_key: bytes) -> int:
        tree = self.table.records.tree
        tree.locate(record_key, probe=True)
        return tree.records_before_leaf(record_key)

    def _add_leaves(self, first: int, count: int) -> None:
        """Adds `STEP_WINDOWS` of the leaves with the `count` records from the rank `first` on. It requests all their
        pages together.
        """
        records, tree, position = self.table.records, self.table.records.tree, self._position
        starts = [] if self._windows else [self._hand]
        while len(starts) < STEP_WINDOWS:
            position = (position + _GOLDEN_STEP) & 0xFFFFFFFF
            starts.append(max(self._prefix, tree.leaf_of_rank(first + (position * count >> 32), probe=True)[0]))
        windows: list[tuple[bytes, bytes]] = []
        for lo in starts:
            try:
                hi = min(self._end, tree.locate(lo, probe=True).hi)
            except NotCached:
                continue
            if records.request_range(lo, hi, WINDOW_KEYS, self._value_bytes):
                windows.append((lo, hi))
        require_cached(len(windows) == len(starts))
        self._position = position
        if not self._windows:
            self._add_at_hand(windows.pop(0)[1], WINDOW_KEYS)
        for lo, hi in windows:
            self._add_keys(lo, hi, WINDOW_KEYS)

    def _add_at_hand(self, hi: bytes, most: int) -> None:
        """Adds up to `most` keys from the hand to `hi`, and moves the hand past them."""
        found = self._add_keys(self._hand, hi, most)
        self._hand = found[-1] + b"\0" if len(found) == most else hi if hi < self._end else self._prefix

    def _add_keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        found = self.table.records.keys(lo, hi, most)
        for record_key in found:
            self._keys[record_key[DATA_PREFIX_BYTES:]] = None
        return found

    def _rank(self, sample: list[bytes], *, are_evictable: bool) -> None:
        """Decides how many victims a collected sample yields, and which of its records must be read to find them."""
        namespaces, sketch, chosen = self.table.namespaces, self.policy.sketch, self.policy.sampled_victims
        credits = {key: sketch.credit(key) for key in sample if key not in chosen}
        if not credits:
            return
        keys = sorted(credits, key=credits.__getitem__)
        # Keys that must not be evicted have no credit either, so their expected number is read on top.
        others = max(1, namespaces.usage(self.namespace).keys - len(chosen))
        protected = 0 if are_evictable else len(keys) * namespaces.protected(self.namespace)[1] // others
        count = max(1, (len(keys) - protected) // KEYS_PER_VICTIM)
        count = self._victim_count = min(count, namespaces.keys_within(self.namespace, SAMPLE_VICTIMS_BYTES_MAX))
        needed = min(len(keys), protected + count)
        with_ties = bisect_right(keys, credits[keys[needed - 1]], key=credits.__getitem__)
        affordable = protected + namespaces.keys_within(self.namespace, count * READ_BYTES_PER_VICTIM)
        self._unread = keys[: max(needed, min(with_ties, affordable))][::-1]

    def _read_records(self) -> None:
        """Makes candidates of the next evictable keys. Raises: `NotCached`, `Corruption`, `StateLost`."""
        table, policy, size = self.table, self.policy, 0
        most = STEP_RECORDS if self._value_bytes else PROBED_STEP_RECORDS
        keys = self._unread[-min(most, table.namespaces.keys_within(self.namespace, STEP_BYTES)) :]
        damaged = {key for key in keys if table.records.is_damaged(self._prefix + key)}
        if not self._value_bytes:
            table.records.require([self._prefix + key for key in keys if key not in damaged])
        for key in reversed(keys):
            if size >= STEP_BYTES:
                return
            entry = None if key in damaged else table.get_by_stored_key(key, self.namespace)
            self._unread.pop()
            if entry is not None:
                size += len(entry.key) + len(entry.value) + len(entry.root)
                if is_tracked_by(policy, entry):
                    policy.candidates[key] = policy.sketch.credit(key), entry.mod_revision

    def _choose_victims(self) -> None:
        policy = self.policy
        self._windows_failed = not policy.candidates
        for key in sorted(policy.candidates, key=policy.candidates.__getitem__)[: self._victim_count]:
            policy.sampled_victims[key] = None
        policy.candidates = {}


class _SamplingTask:
    """A `VictimSampler` of a replica on this node, with the number of victims that its leader wants to have ready."""

    def __init__(self, replica: Replica, sampler: VictimSampler) -> None:
        self.replica = replica
        self.sampler = sampler
        self.wanted = 0
        self.is_active = False
        """Whether it is queued, or waits for pages."""


class BackgroundSampling:
    """Runs the samplers of the shards that this node leads, whenever they have too few victims ready."""

    def __init__(
        self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle, on_progress: Callable[[Replica], None]
    ) -> None:
        """`on_progress` is called with a replica whenever it has gained victims."""
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._on_progress = on_progress
        self._tasks: dict[EvictionPolicy, _SamplingTask] = {}
        self._queue: deque[_SamplingTask] = deque()
        """The tasks that can take a step. Invariant: if there are any, one step is scheduled."""

    def request(self, replica: Replica, table: KeyTable, namespace: int, count: int) -> None:
        """Samples in the background until the namespace's policy has `count` victims, or all evictable keys."""
        policy = table.indexes.eviction_policies[namespace]
        task = self._tasks.get(policy)
        if task is None:
            task = self._tasks[policy] = _SamplingTask(replica, VictimSampler(table, namespace, policy))
        task.wanted = count
        if not task.is_active and self._lacks_victims(task):
            self._enqueue(task)

    def tick(self) -> None:
        """Forgets the samplers that are no longer needed, and their victims."""
        for policy, task in list(self._tasks.items()):
            if not self._is_needed(task):
                del self._tasks[policy]
                policy.candidates, policy.sampled_victims, task.wanted = {}, {}, 0

    def close(self) -> None:
        """Stops sampling, because the node is shutting down."""
        for task in self._tasks.values():
            task.wanted = 0

    def _is_needed(self, task: _SamplingTask) -> bool:
        """Returns whether the replica still leads, and still evicts by samples with this task's policy."""
        replica, sampler = task.replica, task.sampler
        return (
            replica.is_leader
            and self._registry.is_running(replica)
            and replica.machine is not None
            and policy_for_victims(replica.machine.table, sampler.namespace) is sampler.policy
            and not sampler.policy.has_complete_order
        )

    def _lacks_victims(self, task: _SamplingTask) -> bool:
        sampler = task.sampler
        is_short = len(sampler.policy.sampled_victims) < task.wanted
        return is_short and self._is_needed(task) and sampler.can_add_victims()

    def _enqueue(self, task: _SamplingTask) -> None:
        task.is_active = True
        self._queue.append(task)
        if len(self._queue) == 1:
            self._env.scheduler.call_soon(self._step)

    def _step(self) -> None:
        """Advances the first sampler by one step, and schedules the next."""
        task = self._queue.popleft()
        if self._queue:
            self._env.scheduler.call_soon(self._step)
        if not self._lacks_victims(task):
            task.is_active = False
            return
        before = len(task.sampler.policy.sampled_victims)
        try:
            task.sampler.table.records.read_intact(task.sampler.step)
        except NotCached:
            self._env.prefetcher.wait_to_write(partial(self._enqueue, task))
            return
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._lifecycle.on_error(task.replica, error)
        if len(task.sampler.policy.sampled_victims) > before:
            self._on_progress(task.replica)
        self._enqueue(task)
