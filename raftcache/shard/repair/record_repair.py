"""Repairs single records, by fetching them from a replica that has the same version.

Whoever meets a damaged record adds it to the replica's `KnownDamage` and waits: a read, the scrub, a verification, a
snapshot or a backup. The repair then visits each commit that may hold the record, which are the checkpoint, the live
state and those of stopped streams. `storage/state/record_repair.py` proves each copy against that commit's Merkle tree.

A repair may find no copy. What happens then depends on why:

    only the checkpoint is damaged          the live state becomes the checkpoint
    only the live state is damaged          the replica returns to its checkpoint, and replays the log
    the record is already overwritten here  the memtable is flushed
    a peer's checkpoint has a later version the replica needs a snapshot
    only this replica has stored it         a peer computes it from its log (`record_recomputation.py`)
    no reachable replica has it intact      the replica serves all other keys, and keeps asking

In the last case requests for the record fail, and the leader neither accepts writes to it nor proposes its removal. If
a committed entry needs it nevertheless, the replica cannot go on. It then waits for the peers that have not answered,
and gives up its state only if none of them has a copy either.

An entry that is the first to meet the damage is half applied by then, so `ReplicaLifecycle` restarts that replica from
its checkpoint. The replica opens its state again when the record is repaired.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, TypeVar

from raftcache.clock import NS_PER_SECOND
from raftcache.errors import Corruption, RaftCacheError, RecordDamaged
from raftcache.model.ids import Index, NodeId, ReplicaId
from raftcache.raft.configuration import members_of
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.repair.record_recomputation import RecordRecomputations
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.endpoint import OnResponse
from raftcache.shard.rpc.messages import FETCH_RECORDS, FetchedRecords, FetchRecordsRequest
from raftcache.shard.state.checkpoints import Checkpointer
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.merkle.known_damage import DamagedRecord
from raftcache.statemachine.merkle.tree import LeafRange
from raftcache.statemachine.model.collection_records import PAGE_NAMESPACES
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, FIRST_NAMED_NAMESPACE, namespace_of
from raftcache.statemachine.model.limits import describe_key
from raftcache.statemachine.tables.write_readiness import request_write
from raftcache.storage.state.commit_repair import OnPlan
from raftcache.storage.state.manifest import SyncFailed
from raftcache.storage.state.record_repair import Copies, MissingRecords, RepairPlan

RETRY_TICKS: Final = 10
"""The time (1 s) between two attempts to repair a record."""
LOST_TICKS: Final = 30
"""Clients wait for a repair for this long (3 s), which is less than their usual timeout. Then they get an error."""
LOST_RETRY_TICKS: Final = 50
"""The time (5 s) between two attempts, once clients get that error."""
LARGE_TIMEOUT_NS: Final = 30 * NS_PER_SECOND
"""The timeout for fetching large records, which may have 16 MiB."""
STEPS_MAX: Final = 64
"""The most reads and writes of one commit in one attempt. A busy state may copy a page while it is being repaired."""
FAILURES_MAX: Final = 10
"""After this many attempts in a row have failed, the replica fetches a snapshot instead."""
FALSE_ALARMS_MAX: Final = 3
"""If the same record is reported this often although its pages are intact, the damage is of another kind."""
BUFFERED_KEYS_MAX: Final = 4096
"""The most keys of the memtable that a lookup for another replica looks at."""
NOTICE_NS: Final = 24 * 3600 * NS_PER_SECOND
"""For how long after a repair `raftcache status` advises checking the disk."""

T = TypeVar("T")
_Steps = Generator[Callable[[Callable[[Any], None]], None], Any, T]
"""A piece of a repair. It yields functions that start background work, and is sent the outcome of each."""


@dataclass(slots=True)
class _RepairAttempt:
    """One attempt to repair the damage around one record key, in all commits of a replica."""

    replica: Replica
    key: bytes
    copies: Copies = field(default_factory=dict)
    has_written: bool = False
    is_superseded: bool = False
    """Whether a peer's checkpoint is at least as recent as this replica, and has replaced a missing record."""
    is_undecided: bool = False
    """Whether a peer may still have a copy, because it did not respond or is behind."""


@dataclass(slots=True)
class _Backoff:
    """What the repair of one damaged record remembers between its attempts, including when the next one is due."""

    first_tick: int
    due_tick: int = 0
    failures: int = 0
    """How many attempts in a row could not be completed, for example because the disk rejects the write."""
    waiting_index: Index | None = None
    """The applied index at the last attempt, if the replica was waiting to apply an entry then."""


class RecordRepair:
    """Repairs the `KnownDamage` of this node's replicas, one record per replica at a time, and serves their peers."""

    def __init__(
        self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle, checkpointer: Checkpointer
    ) -> None:
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._checkpointer = checkpointer
        self._recomputations = RecordRecomputations(env, registry)
        self._running: set[ReplicaId] = set()
        self._backoffs: dict[tuple[ReplicaId, bytes], _Backoff] = {}
        self._false_alarms: dict[ReplicaId, tuple[bytes, int]] = {}
        """For each replica, the last record that turned out to be intact, and how often in a row."""
        self._repairs = self._repaired_ns = 0
        self._is_closed = False

    def tick(self) -> None:
        self._recomputations.tick()
        replicas = self._registry.replicas
        for replica in [each for each in replicas.values() if each.state.known_damage.records]:
            self._begin_next(replica)
        self._backoffs = {
            (replica_id, key): backoff
            for (replica_id, key), backoff in self._backoffs.items()
            if replica_id in replicas and key in replicas[replica_id].state.known_damage.records
        }

    def close(self) -> None:
        self._is_closed = True

    def problems(self) -> list[str]:
        """Returns a message for `raftcache status` about each replica with records of which it finds no intact copy."""
        found = []
        for replica in self._registry.replicas.values():
            if lost := [key for key, each in replica.state.known_damage.records.items() if each.lost_message]:
                places = ", ".join(map(self._describe, lost[:3])) + (f" and {len(lost) - 3} more" if lost[3:] else "")
                found.append(f"shard {replica.shard} is damaged at {places}, and no reachable replica has a copy")
        return found

    def notices(self) -> list[str]:
        """Returns a warning for `raftcache status` if a record was repaired within the last day."""
        if not self._repairs or self._env.clock.monotonic_ns() - self._repaired_ns > NOTICE_NS:
            return []
        return [f"check its disk: it has repaired damaged records ({self._repairs} since it started)"]

    def _describe(self, key: bytes) -> str:
        """Returns what an operator knows the record with the stored `key` as. A page does not name its collection."""
        number = namespace_of(key)
        if number in PAGE_NAMESPACES:
            return "a part of a large hash, list or other collection"
        names = [name for name, each in self._registry.metadata.namespaces.by_name.items() if each.number == number]
        unnamed = "a dropped namespace" if number >= FIRST_NAMED_NAMESPACE else f"internal namespace {number}"
        namespace = f"namespace {names[0]}" if names else unnamed
        return f"the key {describe_key(key[DATA_PREFIX_BYTES:])} of {namespace}"

    # --- Repairing ----------------------------------------------------------------------------------------------------

    def _begin_next(self, replica: Replica) -> None:
        """Begins the repair of the replica's oldest finding that is due, unless another one is running."""
        records, now = replica.state.known_damage.records, self._env.timers.now
        if replica.has_lost_state:
            records.clear()
        if replica.replica_id in self._running or self._is_closed or not self._registry.is_running(replica):
            return
        for key, found in records.items():
            if (backoff := self._backoffs.get((replica.replica_id, key))) is None:
                backoff = self._backoffs[replica.replica_id, key] = _Backoff(now)
                path = replica.state.files.data_path
                self._env.observer.event("damage_found", shard=replica.shard, file=path, reason=found.error.message)
            if backoff.due_tick <= now:
                backoff.due_tick = now + (LOST_RETRY_TICKS if found.lost_message else RETRY_TICKS)
                self._running.add(replica.replica_id)
                steps = self._repair(_RepairAttempt(replica, key), found, backoff)
                self._continue(replica, replica.machine, steps, None)
                return

    def _continue(self, replica: Replica, machine: object, steps: _Steps[None], outcome: object) -> None:
        """Passes `outcome` to a repair, and starts its next piece of background work. A repair is dropped if
        `machine`, the state machine with which it began, has been replaced in the meantime.
        """
        try:
            if isinstance(outcome, SyncFailed):
                raise outcome
            if self._registry.is_running(replica) and replica.machine is machine and not self._is_closed:
                steps.send(outcome)(partial(self._continue, replica, machine, steps))
                return
        except StopIteration:
            self._env.prefetcher.wake_delayed()
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._lifecycle.on_error(replica, error)
        self._running.discard(replica.replica_id)
        self._env.scheduler.call_soon(partial(self._begin_next, replica))

    def _repair(self, attempt: _RepairAttempt, found: DamagedRecord, backoff: _Backoff) -> _Steps[None]:
        """Repairs what it can in each commit, and then decides what becomes of the finding and the replica."""
        replica, key, state = attempt.replica, attempt.key, attempt.replica.state
        in_checkpoint = in_live = yield from self._repair_commit(attempt, state.repairs.repair_checkpoint)
        if replica.machine is not None:
            in_live = yield from self._repair_commit(attempt, partial(self._repair_live, replica))
        for stream in [each for each in state.state_copies.streams if each.damaged_key == key]:
            in_stream = yield from self._repair_commit(attempt, partial(state.repairs.repair_stream, stream))
            if _is_intact(in_stream):
                stream.on_repaired()
            elif _is_intact(in_live) or found.lost_message:
                stream.close()
        if attempt.has_written:
            self._repairs, self._repaired_ns = self._repairs + 1, self._env.clock.monotonic_ns()
            fetched_bytes = sum(map(len, attempt.copies.values()))
            self._env.observer.event("record_repaired", shard=replica.shard, fetched_bytes=fetched_bytes)
            if state.database.is_open:
                state.verification.request()  # Damage seldom comes alone.
        if in_live is None or in_checkpoint is None:
            backoff.failures += 1
            if backoff.failures >= FAILURES_MAX:
                self._lifecycle.give_up_state(replica, f"{found.error.message}; its repair keeps failing")
            return
        backoff.failures = 0
        if _is_intact(in_live):
            state.known_damage.records.pop(key, None)
            self._on_intact(attempt, found, is_checkpoint_intact=_is_intact(in_checkpoint))
        elif _is_intact(in_checkpoint):
            self._lifecycle.rebuild(replica, found.error.message, is_damaged=False)
        elif isinstance(in_checkpoint, Corruption):
            self._lifecycle.give_up_state(replica, f"{found.error.message}; {in_checkpoint.message}")
        else:
            self._on_missing(attempt, found, backoff, in_checkpoint)

    def _repair_commit(
        self, attempt: _RepairAttempt, repair: Callable[[bytes, Copies, OnPlan], None]
    ) -> _Steps[RepairPlan | Corruption | None]:
        """Repairs one commit with copies from this node and then from its peers. Returns what remains to be done,
        `Corruption` if the commit cannot be repaired in place, or None if the attempt could not be made.
        """
        nodes = [self._registry.node, *self._peers(attempt.replica)]
        for _ in range(STEPS_MAX):
            plan = yield partial(repair, attempt.key, attempt.copies)
            if not isinstance(plan, RepairPlan):
                return plan if isinstance(plan, Corruption) else None
            attempt.has_written |= bool(plan.writes)
            if not plan.writes and (plan.missing is None or not (yield from self._fetch(attempt, plan.missing, nodes))):
                return plan
        return None

    def _repair_live(self, replica: Replica, key: bytes, copies: Copies, on_done: OnPlan) -> None:
        assert replica.machine is not None, f"replica {replica.replica_id} has no live state"
        leaf: LeafRange | RecordDamaged
        try:
            leaf = replica.machine.table.records.tree.locate(key)
        except RecordDamaged as damage:
            leaf = damage
        replica.state.repairs.repair_live(leaf, key, copies, on_done)

    def _peers(self, replica: Replica) -> list[NodeId]:
        """Returns the nodes of the other members, with the leader's first."""
        raft, listed = replica.raft, self._registry.metadata.shards.get(replica.shard)
        members = sorted(members_of(raft.configuration), key=lambda member: member != raft.leader)
        nodes = [*map(self._registry.node_of, members), *[each.node for each in (listed.replicas if listed else ())]]
        return [node for node in dict.fromkeys(nodes) if node is not None and node != self._registry.node]

    def _fetch(self, attempt: _RepairAttempt, missing: MissingRecords, nodes: list[NodeId]) -> _Steps[bool]:
        """Asks one node after another until one has a missing record, and returns whether any had. It removes the nodes
        without one from `nodes`.
        """
        replica = attempt.replica
        request = FetchRecordsRequest(replica.shard, _state_index(replica), replica.state.checkpoints.index, missing)
        while nodes:
            deadline_ns = self._env.clock.monotonic_ns() + LARGE_TIMEOUT_NS if missing.has_large_record else None
            response = yield partial(self._env.rpc.call, nodes[0], FETCH_RECORDS, request, deadline_ns=deadline_ns)
            if isinstance(response, FetchedRecords):
                proven = {key: record for key, record in response.copies.items() if missing.accepts(key, record)}
                if not proven.items() <= attempt.copies.items():
                    attempt.copies |= proven
                    return True
                attempt.is_superseded |= response.is_superseded and nodes[0] != self._registry.node
                attempt.is_undecided |= response.is_behind
            else:
                attempt.is_undecided = True
            del nodes[0]
        return False

    def _on_intact(self, attempt: _RepairAttempt, found: DamagedRecord, *, is_checkpoint_intact: bool) -> None:
        """Ends the repair of a record that the replica can now read."""
        replica = attempt.replica
        last_key, count = self._false_alarms.pop(replica.replica_id, (b"", 0))
        if not is_checkpoint_intact:
            self._checkpointer.request(replica, anew=True)
        elif not attempt.has_written:
            count = count + 1 if last_key == attempt.key else 1
            if count < FALSE_ALARMS_MAX:
                self._false_alarms[replica.replica_id] = attempt.key, count
            elif replica.machine is None:
                self._lifecycle.give_up_state(replica, found.error.message)
            else:
                self._lifecycle.rebuild(replica, found.error.message)

    def _on_missing(self, attempt: _RepairAttempt, found: DamagedRecord, backoff: _Backoff, plan: RepairPlan) -> None:
        """Decides whether a replica that has found no copy of a record keeps asking, or needs a snapshot."""
        replica, machine, reason = attempt.replica, attempt.replica.machine, found.error.message
        assert plan.missing is not None, "a record is missing"
        is_lost = self._env.timers.now - backoff.first_tick >= LOST_TICKS
        waiting_index = machine.applied_index if machine is not None and machine.waits_for_pages else None
        blocks_log = is_lost and waiting_index is not None and waiting_index == backoff.waiting_index
        backoff.waiting_index = waiting_index
        found.is_lost_everywhere = is_lost and not attempt.is_undecided
        if machine is not None and plan.has_unreadable_page:
            self._lifecycle.rebuild(replica, reason)  # The storage engine must not meet that page.
        elif machine is not None and machine.table.records.is_buffered(attempt.key):
            self._checkpointer.request(replica, anew=True)
        elif attempt.is_superseded:
            self._lifecycle.give_up_state(replica, f"{reason}; the other replicas have since overwritten it")
        elif found.is_lost_everywhere and (blocks_log or plan.has_unreadable_page):
            keys = f"[{plan.missing.lo[:80]!r}, {plan.missing.hi[:80]!r})"
            self._lifecycle.give_up_state(replica, f"{reason}; no replica has all records in {keys}")
        elif blocks_log:
            # A state that waits in the middle of an entry would hold up the checkpoints of the node's other replicas.
            found.has_stopped_replica = True
            self._lifecycle.restart(replica, f"{reason}; it is waiting for a copy from another replica")
        elif not plan.has_unreadable_page:
            found.leaf_end = plan.missing.hi
            if is_lost and not found.lost_message:
                found.lost_message = (
                    f"shard {replica.shard} is damaged at {self._describe(attempt.key)}, and no reachable replica has an "
                    "intact copy; see `raftcache help corruption`"
                )
                self._env.observer.event("record_lost", shard=replica.shard, reason=found.lost_message)

    # --- Serving other replicas ---------------------------------------------------------------------------------------

    def on_fetch(self, from_node: NodeId, request: FetchRecordsRequest, respond: OnResponse[FetchedRecords]) -> None:
        """Serves `FETCH_RECORDS`. Even a replica that has lost its state may have the records in its file."""
        replica, missing = self._registry.local(request.shard), request.missing
        if replica is None or self._is_closed:
            respond(FetchedRecords({}, is_superseded=False))
            return
        machine = None if replica.stopped else replica.machine
        recent = [] if machine is None else machine.table.records.buffered(missing.lo, missing.hi, BUFFERED_KEYS_MAX)
        is_recent = not (replica.has_lost_state or replica.stopped) and replica.state.checkpoints.index >= request.index

        def on_found(found: tuple[Copies, bool] | RaftCacheError) -> None:
            if isinstance(found, RaftCacheError):
                respond(found)
                return
            copies, has_replaced = found
            if machine is not None and machine is replica.machine and not copies and from_node != self._registry.node:
                self._on_no_copy(
                    replica, machine, missing, is_ahead=not is_recent and machine.applied_index >= request.index
                )
            response = FetchedRecords(copies, is_superseded=is_recent and has_replaced)
            if not copies and self._registry.is_running(replica):
                self._add_recomputed(replica, request, response, has_other_version=has_replaced)
            respond(response)

        replica.state.repairs.find_copies(missing, recent, on_found)

    def _add_recomputed(
        self, replica: Replica, request: FetchRecordsRequest, response: FetchedRecords, *, has_other_version: bool
    ) -> None:
        """Completes a `response` without copies, if this replica has not reached the peer's checkpoint yet.

        A healthy replica only reports that it is behind. A damaged one may never get there, so it computes the records
        from its log. It does so only if its own checkpoint `has_other_version` of one of them, because otherwise the
        log has not written them.
        """
        missing = request.missing
        if _state_index(replica) >= request.checkpoint_index:
            return
        is_damaged = replica.has_lost_state or bool(replica.state.known_damage.records)
        may_help = is_damaged and has_other_version
        recomputation = self._recomputations.request(replica, request.checkpoint_index) if may_help else None
        if recomputation is None:
            response.is_behind = not replica.has_lost_state
            return
        response.is_behind = not recomputation.is_final
        if recomputation.records is not None:
            written = recomputation.records.buffered(missing.lo, missing.hi, BUFFERED_KEYS_MAX)
            response.copies = {key: record for key, record in written if missing.accepts(key, record)}

    def _on_no_copy(self, replica: Replica, machine: StateMachine, missing: MissingRecords, *, is_ahead: bool) -> None:
        """Reacts to a peer's request for which this replica has no copy: it checks its own record for the same damage,
        or takes a checkpoint. `is_ahead` means that its live state has reached the peer's index, but not its checkpoint.
        """
        with self._lifecycle.supervise(replica):
            if replica.stopped:
                return
            if not _may_have_replaced(machine, missing):
                # It may have the same damage, and must know that before it proposes a write of the key.
                request_write(machine.table, missing.likely_key)
            elif is_ahead:
                self._checkpointer.request(replica, anew=True)  # That will show the peer whether a snapshot can help.


def _state_index(replica: Replica) -> Index:
    """Returns the last log entry that the replica's live state includes, or its checkpoint if that is closed."""
    return replica.state.checkpoints.index if replica.machine is None else replica.machine.applied_index


def _may_have_replaced(machine: StateMachine, missing: MissingRecords) -> bool:
    """Returns False if the live state certainly still has the versions of the `missing` records, intact or not."""
    records = machine.table.records
    try:
        listed = records.tree.locate(missing.likely_key).entries
    except Corruption:
        return True
    return records.is_buffered(missing.likely_key) or not all(entry in listed for entry in missing.entries)


def _is_intact(outcome: RepairPlan | Corruption | None) -> bool:
    return isinstance(outcome, RepairPlan) and outcome.is_key_intact
