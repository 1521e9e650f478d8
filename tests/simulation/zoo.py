"""The bug zoo: deliberately broken builds, which the tests must catch. Each is a named patch that is applied from
outside, so no broken code ships.

    with broken("no_fsync"): ...        inside the block, in this process (the simulator, tests)
    infect("no_fsync")                  for good, before the product starts (a launcher of real processes)

Rules of this file:
- each bug was made somewhere, in a Raft implementation or a database. `like` names where, or the rule that it breaks;
- a patch replaces as little as possible, and by name. If its target no longer exists it raises, and so does not pass
  for a bug that was not found;
- this module needs nothing but the product, so whatever runs the product can import it.

One apparent bug is deliberately absent: a leader that checks its lease, is paused, and only then reads the value. This
is correct, because the lease was valid at a moment after the request arrived. The real bug is to check the lease
against a time from before the request, which is `lease_by_an_old_clock`.
"""

from __future__ import annotations

import copy
import inspect
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial, wraps
from types import SimpleNamespace
from typing import Any
from zlib import crc32

import msgspec

from raftcache.backup import save
from raftcache.catalog.changes import job_steps, job_submit, membership, replica_count
from raftcache.catalog.changes.split import with_split_finished
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, ShardMetadata
from raftcache.catalog.placement import Locality
from raftcache.catalog.shard_change import Split
from raftcache.client.local_cache.protocol import CacheProtocol
from raftcache.client.local_cache.store import CopyStore, HeldDelegation
from raftcache.clock import NS_PER_MS
from raftcache.controller import node_replacement, quota_allocator, quota_shares
from raftcache.controller.balancer import planner, score
from raftcache.errors import Overloaded, RaftCacheError, Unavailable, WrongShard
from raftcache.gateway import fanout
from raftcache.gateway.grpc.kv import ranges, scan
from raftcache.gateway.grpc.kv.sequencer import _ConcurrentReads
from raftcache.gateway.redis.blocking.feed import WaiterFeed
from raftcache.gateway.redis.commands.transactions import _RunningExec
from raftcache.gateway.redis.dispatch import direct_reads, ordering
from raftcache.gateway.redis.dispatch.call_transfer import CallTransfer
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.database_kind import DatabaseKind
from raftcache.gateway.redis.dispatch.direct_reads import DirectQueue, DirectReads, _ReadBatch
from raftcache.gateway.redis.dispatch.dispatcher import Dispatcher
from raftcache.gateway.redis.dispatch.local_reads import LocalReads
from raftcache.gateway.redis.dispatch.read_indexes import ReadGroup, ReadIndexes
from raftcache.gateway.redis.dispatch.slot_queues import SlotQueues, _PipelineRequest
from raftcache.gateway.redis.dispatch.slot_request import MERGED_MAX, SlotRequest
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.pubsub.subscriber_nodes import LeaseServers, SubscriberNodes
from raftcache.model.ids import NO_REPLICA, Index, NodeId, ReplicaId, Revision, ShardId, Slot, Term
from raftcache.node.admin import cluster_status
from raftcache.node.admin.backup import BackupAdmin
from raftcache.node.admin.namespaces import NamespaceAdmin
from raftcache.node.engine import Engine
from raftcache.node.replica_reader import ReplicaReader
from raftcache.node.topology.namespace_sync import NamespaceSync
from raftcache.raft import configuration, core, log_repair
from raftcache.raft.configuration import ConfigurationChange, is_voter
from raftcache.raft.core import Raft, RaftConfig
from raftcache.raft.log import RaftLog
from raftcache.raft.messages import (
    AppendEntriesReply,
    Configuration,
    EntryKind,
    Heartbeat,
    LogEntry,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    RequestVote,
)
from raftcache.raft.progress import Progress, ProgressState
from raftcache.raft.quorum import joint_index, majority_of
from raftcache.raft.reads import ForwardedReads
from raftcache.raft.ready import HardState, RaftRole, Ready
from raftcache.redis.commands.collections.streams import reads as stream_reads
from raftcache.redis.commands.collections.streams.arguments import ReadOptions
from raftcache.redis.commands.collections.streams.lookup import GroupMember
from raftcache.redis.execution.batch import CallBatch
from raftcache.redis.execution.commit_builder import CommitBuilder
from raftcache.redis.execution.executor import CallExecutor
from raftcache.redis.execution.running_call import RunningCall
from raftcache.redis.execution.scheduler import BatchScheduler
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.scripting import bridge
from raftcache.redis.waiters.handoff import Handoff
from raftcache.redis.waiters.queues import KeyQueue
from raftcache.redis.waiters.registry import WaiterRegistry
from raftcache.shard.cache.clock_sync import ClockPoll, ClockSync
from raftcache.shard.cache.eviction.evictor import Evictor
from raftcache.shard.cache.space_limits import SpaceLimiter
from raftcache.shard.client_cache import cached_slots, recall_gate
from raftcache.shard.client_cache import leader as cache_leader
from raftcache.shard.client_cache.cached_keys import CachedKeyTable
from raftcache.shard.client_cache.delegations import CachingClient, CopyNotice, Delegation
from raftcache.shard.client_cache.hub import ClientCacheHub
from raftcache.shard.client_cache.leader import CacheLeader
from raftcache.shard.raft_groups import log_writer
from raftcache.shard.raft_groups.coalesced_heartbeats import QuiescedLeaders
from raftcache.shard.raft_groups.leader_transfer import LeaderTransfers
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.log_latency import LogLatency
from raftcache.shard.raft_groups.quiesce import Quiescer
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.repair import log_refill
from raftcache.shard.repair.checkpoint_verification import CheckpointVerifier
from raftcache.shard.repair.record_repair import RecordRepair
from raftcache.shard.repair.scrub import Scrubber
from raftcache.shard.replica import reads as node_reads
from raftcache.shard.replica import writes as node_writes
from raftcache.shard.replica.in_flight_limit import InFlightLimit
from raftcache.shard.replica.parked_reads import ParkedReads
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.replica.postponed_writes import PostponedWrites
from raftcache.shard.replica.reads import ReadRounds
from raftcache.shard.replica.replica import Replica
from raftcache.shard.replica.write_gates import SplitGate
from raftcache.shard.request import Consistency, ReadIndex, Reply, Request
from raftcache.shard.routing import router
from raftcache.shard.routing.router import Router
from raftcache.shard.split.split_copy import SplitCopy
from raftcache.shard.split.splitter import Splitter
from raftcache.shard.state import snapshot_space
from raftcache.shard.state.checkpoint_space import CheckpointSpace
from raftcache.shard.state.checkpoints import Checkpointer
from raftcache.shard.state.flusher import Flusher
from raftcache.shard.state.snapshots import SnapshotTransfers
from raftcache.shard.watch import hub
from raftcache.shard.watch.feed import ShardFeed
from raftcache.shard.watch.history import HistoryPage
from raftcache.shard.watch.history_fetch import HistoryFetcher
from raftcache.shard.watch.watcher import WatchCursor, WatchEvents
from raftcache.statemachine import stepped_commit
from raftcache.statemachine.applier import EntryApplier
from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.collections.consumer_groups import ConsumerGroup
from raftcache.statemachine.collections.hash import Hash
from raftcache.statemachine.expiry_maintenance import ExpiryMaintenance
from raftcache.statemachine.idempotency.records import IdempotencyToken
from raftcache.statemachine.idempotency.table import IdempotencyTable
from raftcache.statemachine.indexes import expiry_queues
from raftcache.statemachine.indexes.eviction_policy import EvictionPolicy
from raftcache.statemachine.indexes.expiry import ExpiryIndex
from raftcache.statemachine.indexes.split_copy_tracker import SplitCopyTracker
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.merkle import tree as merkle_tree
from raftcache.statemachine.merkle import verified_records
from raftcache.statemachine.model import layout, splices
from raftcache.statemachine.model.collection_records import PAGES
from raftcache.statemachine.model.layout import is_sealed
from raftcache.statemachine.model.lease_records import LEASES
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.model.ttl import Lifetime
from raftcache.statemachine.operations import (
    CloseShard,
    CommitResult,
    Evict,
    ImportRecords,
    KeyEntry,
    OpenShard,
    Operation,
    OptimisticCommit,
    Scan,
    ScanResult,
    SessionStamp,
    SetNamespaces,
    Touch,
    Transaction,
)
from raftcache.statemachine.split import SplitCopyBatch, open_commands
from raftcache.statemachine.tables import eviction, leases, sessions
from raftcache.statemachine.tables.keys import NO_PAUSE, KeyTable
from raftcache.statemachine.tables.meta import EntryProgress, ShardPhase, SlotOwnership
from raftcache.statemachine.tables.namespace_table import NamespaceTable
from raftcache.statemachine.tables.namespaces import ANY_EPOCH
from raftcache.statemachine.tables.sessions import SessionTable, ShardSession
from raftcache.statemachine.tables.state_indexes import StateIndexes
from raftcache.statemachine.tables.usage import KeyTotals
from raftcache.statemachine.tables.write_set import WriteSet
from raftcache.storage.backup.manifest import BackupManifest
from raftcache.storage.boot_ids import BootHistory
from raftcache.storage.fs.disk import OsFile
from raftcache.storage.lmdb.state import SubprocessVerifier
from raftcache.storage.state import state_directory
from raftcache.storage.state.checkpoints import Checkpoints
from raftcache.storage.state.commit_stream import CommitStream
from raftcache.storage.state.manifest import Checkpoint, CheckpointManifest, ManifestWriter
from raftcache.storage.state.record_repair import MissingRecords
from raftcache.storage.state.store import StateStore
from raftcache.storage.state.verification import StateVerification
from raftcache.storage.wal import format, hard_state, recovery, salvage
from raftcache.storage.wal.format import WalBatchHeader, WalPosition
from raftcache.storage.wal.hard_state import HardStateFiles
from raftcache.storage.wal.replica_log import ReplicaLog
from raftcache.storage.wal.wal import Wal
from tests.framework.fakes.disk import SimulatedFile


class Patches:
    """Replaces attributes of the product's modules and classes, and remembers the originals for `undo`."""

    def __init__(self) -> None:
        self._undo: list[tuple[Any, str, Any]] = []

    def set(self, owner: Any, name: str, value: Any) -> Any:
        """Replaces an existing attribute, and returns its old value. A replacement for a function must take the same
        parameters.
        """
        old = getattr(owner, name)
        if inspect.isfunction(old):
            # A replacement with other parameters would raise a TypeError, and so be caught for the wrong reason.
            taken, wanted = inspect.signature(value).parameters, inspect.signature(old).parameters
            assert wanted.keys() <= taken.keys(), f"{name} takes {', '.join(wanted)} by now"
            needed = {each for each, parameter in taken.items() if parameter.default is parameter.empty}
            assert needed <= wanted.keys(), f"{name} is not given {', '.join(needed - wanted.keys())}"
        self._undo.append((owner, name, old))
        setattr(owner, name, value)
        return old

    def undo(self) -> None:
        for owner, name, old in reversed(self._undo):
            setattr(owner, name, old)
        self._undo.clear()


@dataclass(frozen=True, slots=True)
class Bug:
    """One deliberate bug: what it breaks, its precedent, and the patch that builds it in."""

    name: str
    what: str
    like: str
    apply: Callable[[Patches], None]
    habitat: str | None = None
    """Where `make zoo` looks for the bug: "model" in `tests/framework/raft/vote_floor_model.py`, a key of
    `zoo_run.SPECIAL_PLANS` in the worlds with those plans, and None in any world.
    "tests" means that a test catches it by name, and `make zoo` leaves it out.
    """


BUGS: dict[str, Bug] = {}


def _bug(
    what: str, like: str, habitat: str | None = None
) -> Callable[[Callable[[Patches], None]], Callable[[Patches], None]]:
    def register(apply: Callable[[Patches], None]) -> Callable[[Patches], None]:
        BUGS[apply.__name__] = Bug(apply.__name__, what, like, apply, habitat)
        return apply

    return register


@contextmanager
def broken(name: str) -> Iterator[None]:
    """Applies the named bug to the product inside the block."""
    patches = Patches()
    try:
        BUGS[name].apply(patches)
        yield
    finally:
        patches.undo()


def infect(name: str) -> None:
    """Applies the named bug to the product for the rest of the process."""
    BUGS[name].apply(Patches())


# --- Disks ----------------------------------------------------------------------------------------------------------


@_bug("quiesced replicas ignore that heartbeats or their responses have ended", "TiKV #16429", "tests")
def quiesced_through_silence(patches: Patches) -> None:
    patches.set(Quiescer, "_unquiesce_after_silence", lambda self: None)


@_bug("coalesced heartbeats still name a leader that is active or stopped", "a running node need not lead", "tests")
def heartbeat_outlives_leader(patches: Patches) -> None:
    patches.set(QuiescedLeaders, "remove", lambda self, follower: None)


@_bug("a follower that unquiesces begins its election timeout anew", "TiKV #18916", "tests")
def silence_forgotten(patches: Patches) -> None:
    heard = patches.set(Raft, "note_leader_contact", lambda self, at_ns, ticks_ago: heard(self, at_ns, ticks_ago=0))


@_bug("quiesced replicas do not notice a pause of their process", "the age of a stale read", "tests")
def quiesced_through_pause(patches: Patches) -> None:
    def stay_quiesced(self: Quiescer, now_ns: int) -> None:
        self._running_ns = now_ns

    patches.set(Quiescer, "_unquiesce_after_pause", stay_quiesced)


@_bug("the disk says that it has synced, and has not", "a controller that lies; pitfall 20")
def no_fsync(patch: Patches) -> None:
    patch.set(SimulatedFile, "fdatasync", lambda self: None)
    patch.set(OsFile, "fdatasync", lambda self: None)


@_bug("records are served without looking at their checksums", "LMDB by itself", "tests")
def records_without_checksums(patch: Patches) -> None:
    patch.set(layout, "unseal", lambda record_key, record: record[: -layout.HASH_BYTES])
    patch.set(layout, "is_sealed", lambda record_key, record: True)


@_bug("the log is read back without looking at its checksums", "pitfall 38; NATS, NuRaft #185", "flipped log bits")
def log_without_checksums(patch: Patches) -> None:
    original = format.read_batch

    def read_batch(content: bytes, offset: int, seed: int, base: int = 0) -> WalBatchHeader | None:
        checked = original(content, offset, seed, base)
        if checked is not None or offset + format.BATCH_HEADER_BYTES > len(content):
            return checked
        crc, magic, length, previous, sequence, synced, _, _ = format._BATCH_HEADER.unpack_from(content, offset)
        end = offset + format.BATCH_HEADER_BYTES + length
        if magic != format.BATCH_MAGIC or end > len(content):
            return None
        return WalBatchHeader(offset, end, crc, previous, sequence, synced)

    patch.set(recovery, "read_batch", read_batch)


@_bug("recovery does not cut what a new leader replaced", "pitfall 26; etcd #22442", "failovers")
def truncation_not_replayed(patch: Patches) -> None:
    original = recovery._Replay._entries

    def keep(self: Any, record: Any, segment: int) -> None:
        log = self._recovered.logs[record.replica]
        if record.moved or record.first_index > log.last_index():
            original(self, record, segment)

    patch.set(recovery._Replay, "_entries", keep)


@_bug(
    "recovery does not read what later batches say was synced",
    "a torn tail that was acknowledged; found by review",
    "log gaps",
)
def watermarks_ignored(patch: Patches) -> None:
    original = format.read_batch

    def read_batch(content: bytes, offset: int, seed: int, base: int = 0) -> WalBatchHeader | None:
        found = original(content, offset, seed, base)
        if found is None:
            return None
        return WalBatchHeader(found.offset, found.end, found.crc, found.previous_crc, found.sequence, WalPosition(0))

    patch.set(recovery, "read_batch", read_batch)


# --- Checkpoints ------------------------------------------------------------------------------------------------------


@_bug("a manifest names a commit that was not synced", "rename before fsync", "checkpoints")
def checkpoint_not_synced(patch: Patches) -> None:
    patch.set(ManifestWriter, "_sync_file", lambda self, path: None)


@_bug("a manifest is renamed into place without being synced", "rename before fsync", "failovers")
def manifest_not_synced(patch: Patches) -> None:
    def fdatasync(self: SimulatedFile) -> None:
        if "checkpoint.json" not in self.path:
            original(self)

    original = patch.set(SimulatedFile, "fdatasync", fdatasync)


@_bug("the old checkpoint is released as soon as the next is begun", "the manifest still names it", "checkpoints")
def old_checkpoint_released_early(patch: Patches) -> None:
    def commit(self: Checkpoints, generation: int) -> object:
        begun = original(self, generation)
        if self._database.retained is not None:
            self._database.retained.release()
        return begun

    original = patch.set(Checkpoints, "_commit", commit)


@_bug("a database is opened without retaining its checkpoint", "LMDB's readers end with their process", "checkpoints")
def opened_without_retaining(patch: Patches) -> None:
    def open_database(self: StateStore, manifest: CheckpointManifest) -> Records:
        records = original(self, manifest)
        assert self.database.retained is not None, "the product has retained it"
        self.database.retained.release()
        return records

    original = patch.set(StateStore, "_open_database", open_database)


@_bug("the root of a checkpoint is read after its sync", "a later commit is a mixture", "checkpoints")
def root_read_after_the_sync(patch: Patches) -> None:
    owners: dict[ManifestWriter, Checkpoints] = {}

    def commit(self: Checkpoints, generation: int) -> object:
        owners[self._files.writer] = self
        return original_commit(self, generation)

    def publish(self: ManifestWriter, manifest: CheckpointManifest, *, sync_database: bool) -> None:
        if sync_database and owners[self]._database.is_open:
            latest = owners[self]._live.retain_commit()
            checkpoint = msgspec.structs.replace(manifest.checkpoint, root=latest.root)
            manifest = msgspec.structs.replace(manifest, checkpoint=checkpoint)
            latest.release()
        original(self, manifest, sync_database=sync_database)

    original_commit = patch.set(Checkpoints, "_commit", commit)
    original = patch.set(ManifestWriter, "publish", publish)


@_bug("a state is served before it is verified", "a hidden key reads as absent", "checkpoints")
def served_before_verification(patch: Patches) -> None:
    def open_at_once(self: StateStore) -> Records | None:
        self.verification.on_verified(StateIndexes())
        return original(self)  # type: ignore[no-any-return]

    original = patch.set(StateStore, "open", open_at_once)
    patch.set(StateVerification, "take_indexes", lambda self: None)


@_bug("the free list is not checked at a start", "LMDB overwrites a page that is in use", "tests")
def free_list_trusted(patch: Patches) -> None:
    patch.set(SubprocessVerifier, "hash_free_list", lambda self, path, root: "trusted")


@_bug("a node of the Merkle tree counts if its own checksum is valid", "a lost write of a whole path", "tests")
def outdated_node_trusted(patch: Patches) -> None:
    original = patch.set(
        merkle_tree, "decode_node", lambda level, key, record, digest: original(level, key, record, b"")
    )


@_bug("a scan is not compared with the Merkle tree", "a hidden key is missing from a listing", "tests")
def scanned_keys_trusted(patch: Patches) -> None:
    patch.set(verified_records, "has_keys", lambda entries, keys: True)


@_bug("a start after a crash inside LMDB does not verify first", "a loop of crashes", "tests")
def crash_forgotten(patch: Patches) -> None:
    has_stored_tree = property(lambda self: bool(self._files.require_manifest().free_list_hash))
    patch.set(StateVerification, "opens_unverified", has_stored_tree)


@_bug("a state in which damage was found is opened unverified again", "a loop of restarts", "tests")
def damaged_state_opened_again(patch: Patches) -> None:
    patch.set(StateVerification, "suspect_damage", lambda self: None)


@_bug("no verification follows a start", "damage that no client reads stays", "tests")
def start_without_verification(patch: Patches) -> None:
    patch.set(CheckpointVerifier, "tick", lambda self: None)


@_bug("the log is compacted when a checkpoint is begun", "its manifest is not durable yet", "checkpoints")
def log_compacted_before_the_manifest(patch: Patches) -> None:
    def on_flushed(self: Checkpointer, replica: Replica) -> None:
        original(self, replica)
        if self.running and replica.state.database.is_open:
            replica.log.set_snapshot(Checkpoint.of(replica.state.database._records, format="", root=b"").meta)
            self.log_compactor.compact(replica)

    original = patch.set(Checkpointer, "_on_flushed", on_flushed)


@_bug("a start trusts a manifest that a killed process has not made durable", "rename before fsync", "checkpoints")
def directory_not_synced_at_start(patch: Patches) -> None:
    def sync_directory(disk: Any, path: str) -> None:
        if inspect.stack(0)[1].function != "load_manifest":
            original(disk, path)

    original = patch.set(state_directory, "sync_directory", sync_directory)


@_bug("a state is refused only in memory", "a restart brings the wrong state back", "checkpoints")
def refusal_not_stored(patch: Patches) -> None:
    def refuse(self: StateStore, reason: str) -> None:
        self.close()
        self.verification.damage = reason

    patch.set(StateStore, "refuse", refuse)


@_bug("a snapshot keeps its checkpoint retained after the transfer", "a stalled follower fills the disk", "checkpoints")
def snapshot_never_releases(patch: Patches) -> None:
    def close_silently(self: CommitStream, reason: str = "") -> None:
        self.is_open = False

    patch.set(CommitStream, "close", close_silently)


@_bug("a stream does not retain its commit", "it mixes states, and is taken for damage", "busy senders")
def stream_retains_nothing(patch: Patches) -> None:
    def init(self: CommitStream, retained: Any, checkpoint: Any, unflushed: bytes = b"") -> None:
        original(self, copy.copy(retained), checkpoint, unflushed)  # Releasing the copy has no effect.
        retained.release()

    original = patch.set(CommitStream, "__init__", init)


@_bug("a replica without a state does not offer its log", "one flipped bit and one dead node", "stateless voter")
def log_not_offered(patch: Patches) -> None:
    patch.set(log_refill.LogRefill, "_offer_log", lambda self, replica: None)


@_bug("a replica acknowledges entries after it has discarded its state", "a write with only one usable copy", "no room")
def acknowledges_after_discard(patch: Patches) -> None:
    patch.set(StateStore, "was_outdated", property(lambda self: False))


@_bug("a state is deleted before its manifest says so", "a restart takes the discard for damage", "no room")
def discard_not_stored(patch: Patches) -> None:
    def mark_outdated(self: StateStore) -> None:
        self.close()
        self._disk.unlink(self.files.data_path)
        original(self)

    original = patch.set(StateStore, "mark_outdated", mark_outdated)


@_bug("a damaged state is discarded on the sender's word", "a second bad disk during a rebuild", "no room for repairs")
def discard_trusts_the_sender(patch: Patches) -> None:
    patch.set(snapshot_space, "OTHER_STATES_MIN", 1)


@_bug("an outdated state is never discarded", "a follower never catches up on a half-full disk", "no room")
def never_discards(patch: Patches) -> None:
    patch.set(snapshot_space, "_may_discard", lambda replica, meta, others: False)


# --- Repair of the log ------------------------------------------------------------------------------------------------


@_bug("a damaged log is cut, and its replica goes on as if it were whole", "NuRaft #185", "log gaps")
def damage_cut_silently(patch: Patches) -> None:
    patch.set(Wal, "floor", lambda self, replica: None)


@_bug(
    "a flipped bit in the newest batch is taken for a torn tail",
    "release 0.3.0; tests/simulation/seeds/test_damage.py",
    "tests",
)
def last_batch_taken_for_torn(patch: Patches) -> None:
    patch.set(recovery, "is_damaged_batch", lambda content, offset: False)


@_bug("a restart drops the vote floor", "a floor that lives in memory", "log gaps")
def floor_not_persisted(patch: Patches) -> None:
    original = hard_state._encode_summary
    patch.set(hard_state, "_encode_summary", lambda summary: original(replace(summary, floors={})))


@_bug("a gap is taken to hide nothing that no later record names", "a floor that is too low", "log gaps")
def gap_hides_nothing(patch: Patches) -> None:
    class NeverCleared(set[ReplicaId]):
        def clear(self) -> None:
            pass

    def read_ends(self: salvage._Salvage, ends: dict[ReplicaId, tuple[Term, Index]]) -> None:
        original(self, ends)
        self._certain = NeverCleared(self._certain)

    original = patch.set(salvage._Salvage, "_read_ends", read_ends)


@_bug("sound entries behind a gap are thrown away", "truncation at the first bad record", "gaps in all logs")
def remnants_dropped(patch: Patches) -> None:
    patch.set(Wal, "remnants", lambda self, replica: [])


@_bug("only a leader refills a damaged log", "an incomplete log without protocol-aware recovery", "gaps in all logs")
def no_log_refill(patch: Patches) -> None:
    for module in (log_repair, log_refill):
        patch.set(module, "next_fetch", lambda committed, own, offers, floor: None)


@_bug(
    "a replica that lost the end of its log waits for a new term",
    "a log that stays incomplete under a stable leader",
    "lost log ends",
)
def open_floor_stays(patch: Patches) -> None:
    patch.set(Raft, "lower_vote_floor", lambda self, end: None)


@_bug("a damaged segment stays on the disk", "damage adds up until a majority has it", "log gaps")
def segment_not_vacated(patch: Patches) -> None:
    patch.set(Wal, "evacuate", lambda self: None)


@_bug("the second copy of the hard state is never read", "one file for term and vote", "damaged hard state")
def one_hard_state_copy(patch: Patches) -> None:
    def load(disk: Any, path: str, mirror: int, *, cluster: Any, node: Any) -> Any:
        return None if mirror else original(disk, path, mirror, cluster=cluster, node=node)

    original = patch.set(hard_state, "_load", load)


@_bug("a batch's checksum does not cover its segment", "a doubled or swapped file passes", "misplaced segments")
def checksum_without_segment(patch: Patches) -> None:
    patch.set(format, "_SEED", struct.Struct("<Q?"))


@_bug("damage below a checkpoint costs the entries after it", "a vote floor without need", "tests")
def checkpoint_bridges_no_gap(patch: Patches) -> None:
    patch.set(Wal, "reattach_remnants", lambda self, replica: None)


@_bug("a replica with an incomplete log votes by what is left of it", "Alagappan et al., FAST 2018", "model")
def incomplete_log_votes_freely(patch: Patches) -> None:
    patch.set(Raft, "_on_request_vote", _with_floor(None, Raft._on_request_vote))


@_bug("a replica with an incomplete log campaigns", "its own vote is a vote, too", "model")
def incomplete_log_campaigns(patch: Patches) -> None:
    patch.set(Raft, "promotable", _with_floor(None, Raft.promotable))


@_bug("a refill replaces entries of a sound log", "they may be acknowledged", "model")
def sound_log_refilled(patch: Patches) -> None:
    patch.set(Raft, "repair_log", _with_floor((Term(log_repair.OPEN_END), log_repair.OPEN_END), Raft.repair_log))


@_bug("a replica adopts another log without moving to a new term", "its old leader counts on its entries", "model")
def log_adopted_in_the_same_term(patch: Patches) -> None:
    def repair_log(self: Raft, previous_term: Term, entries: list[Any], target: Any = None) -> None:
        term = max(self.term, entries[-1].term)
        original(self, previous_term, entries, target)
        self.term = min(self.term, term)

    original = patch.set(Raft, "repair_log", repair_log)


def _with_floor(floor: log_repair.LogEnd | None, method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def deceived(self: Raft, *arguments: Any) -> Any:
        true, self.vote_floor = self.vote_floor, floor
        result = method(self, *arguments)
        self.vote_floor = true
        return result

    return deceived


@_bug("the floor goes as soon as the log reaches it", "the log may be a dead branch", "model")
def floor_forgotten_early(patch: Patches) -> None:
    def leave(self: Raft) -> None:
        if not self.log_incomplete:
            self.vote_floor = None

    patch.set(Raft, "_maybe_clear_vote_floor", leave)


@_bug("a deposed leader lowers a floor", "it does not know what its successors were promised", "model")
def floor_lowered_by_anybody(patch: Patches) -> None:
    def lower_floor(self: Raft, end: log_repair.LogEnd) -> None:
        self.vote_floor = self.vote_floor and min(self.vote_floor, end)

    patch.set(Raft, "lower_vote_floor", lower_floor)


@_bug("a heartbeat commits a truncated entry that came back", "the leader's `match` outlives the damage", "model")
def incomplete_log_trusts_heartbeat(patch: Patches) -> None:
    patch.set(Raft, "_may_commit_by_heartbeat", lambda self, commit: True)


# --- Promises -------------------------------------------------------------------------------------------------------


@_bug("the term of a vote is stored, whom it was for is not", "PySyncObj; pitfall 20")
def vote_not_persisted(patch: Patches) -> None:
    original = HardStateFiles.set
    patch.set(
        HardStateFiles, "set", lambda self, replica, state: original(self, replica, HardState(state.term, NO_REPLICA))
    )


@_bug("votes are stored by the housekeeping, a second later", "hard state apart from the log's sync")
def vote_saved_late(patch: Patches) -> None:
    def sync(self: Wal) -> None:
        self._tail.sync()

    def mark_synced(self: Wal, *, anyway: bool = False) -> None:
        self._tail.sync()
        self._save_hard_state()

    patch.set(Wal, "sync", sync)
    patch.set(Wal, "mark_synced", mark_synced)


@_bug("votes and acknowledgements leave before the fsync", "pitfall 20")
def promise_before_fsync(patch: Patches) -> None:
    original = Raft.ready

    def ready(self: Raft, apply: bool = True) -> Ready:
        made = original(self, apply=apply)
        made.messages += made.messages_after_persist
        made.messages_after_persist = []
        return made

    patch.set(Raft, "ready", ready)


@_bug("a follower acknowledges what it has, not what is durable", "pitfall 21; yugabyte #32875")
def ack_above_durable(patch: Patches) -> None:
    def acknowledge(self: Raft, index: Index) -> None:
        self._output.messages.append(AppendEntriesReply(self.leader, self.id, self.term, index))

    patch.set(Raft, "_acknowledge", acknowledge)


@_bug("a leader counts its own copy before it is durable", "pitfall 23")
def leader_counts_itself_early(patch: Patches) -> None:
    original = Raft._append_own

    def append_own(
        self: Raft, kind: EntryKind, data: bytes, configuration: Configuration | None = None
    ) -> tuple[Term, Index]:
        appended = original(self, kind, data, configuration)
        if self.id in self.progress:
            self.progress[self.id].maybe_update(self.last_index)
        return appended

    patch.set(Raft, "_append_own", append_own)


# --- Elections and replication ----------------------------------------------------------------------------------------


@_bug("a voter votes for everybody who asks", "Raft §5.2", "lagging candidate")
def votes_for_everybody(patch: Patches) -> None:
    original = Raft._on_request_vote

    def on_request_vote(self: Raft, message: RequestVote) -> None:
        if not message.pre:
            self.vote, self.leader = NO_REPLICA, NO_REPLICA
        original(self, message)

    patch.set(Raft, "_on_request_vote", on_request_vote)


@_bug("a vote does not ask how complete the candidate's log is", "Raft §5.4.1", "lagging candidate")
def vote_without_log_check(patch: Patches) -> None:
    patch.set(RaftLog, "is_up_to_date", lambda self, *, last_term, last_index: True)


@_bug("entries of older terms are committed by counting", "Raft figure 8; pitfall 18", "failovers")
def commit_of_old_term(patch: Patches) -> None:
    def maybe_commit(self: Raft) -> None:
        incoming = [self.progress[voter].match for voter in self.configuration.voters]
        outgoing = [self.progress[voter].match for voter in self.configuration.voters_outgoing]
        index = joint_index(incoming, outgoing)
        if index > self.log.commit:
            self.log.commit_to(Index(index))
            self._on_leader_commit()

    patch.set(Raft, "_maybe_commit", maybe_commit)


@_bug("every AppendEntries cuts the log behind it", "pitfall 19", "failovers")
def truncate_always(patch: Patches) -> None:
    def drop_known(self: Raft, entries: list[LogEntry]) -> list[LogEntry]:
        first = entries[0].index
        if self.log.commit < first <= self.log.last_index:
            self.log.truncate(first)
            while self._configurations[-1][0] >= first:
                self._configurations.pop()
            self._adopt_latest_configuration()
        return [entry for entry in entries if entry.index > self.log.last_index]

    patch.set(Raft, "_skip_known_entries", drop_known)


@_bug(
    "heartbeats carry a commit index that the follower's log need not agree with",
    "Raft figure 2, AppendEntries 5",
    "failovers",
)
def heartbeat_commit_unclamped(patch: Patches) -> None:
    def broadcast(self: Raft, *, voters_only: bool) -> None:
        for peer in self.progress:
            if peer != self.id and not (voters_only and not is_voter(self.configuration, peer)):
                position, commit = self._reads.position, self.log.commit
                self._output.messages.append(Heartbeat(peer, self.id, self.term, commit, position, False))

    patch.set(Raft, "_broadcast_heartbeat", broadcast)


# --- Reads ------------------------------------------------------------------------------------------------------------


@_bug("a leader answers reads at once, without asking whether it still leads", "pitfall 17", "paused leaseholders")
def stale_leader_reads(patch: Patches) -> None:
    _read_without_a_round(patch, RaftRole.LEADER)


def _read_without_a_round(patch: Patches, role: RaftRole) -> None:
    def start_round(self: ReadRounds, now_ns: int, *, by_lease: bool) -> None:
        if self._raft.role is role:
            self._readable.extend(self.take_queued())
        else:
            original(self, now_ns, by_lease=by_lease)

    original = patch.set(ReadRounds, "start", start_round)


@_bug("a new leader serves reads before it has committed in its term", "pitfall 13; etcd #7331", "failovers")
def read_before_first_commit(patch: Patches) -> None:
    has_ready = Raft.has_ready

    def open_read_round(self: Raft) -> None:
        if self._reads.waiting and self.role is RaftRole.LEADER:
            self._reads.open_round(index=self.log.commit, now_ns=self._now_ns)
            self._broadcast_heartbeat(voters_only=True)
            self._confirm_reads()
        original(self)

    original = patch.set(Raft, "_open_read_round", open_read_round)
    patch.set(Raft, "has_ready", lambda self: has_ready(self) or bool(self._reads.waiting))


@_bug(
    "a leader looks up its lease by the time of its last message or tick",
    "a cached clock; thesis §6.4.1",
    "paused leaseholders",
)
def lease_by_an_old_clock(patch: Patches) -> None:
    read_index = Raft.read_index

    def by_an_old_clock(self: Raft, context: int, *, lease_at_ns: int = 0) -> None:
        read_index(self, context, lease_at_ns=lease_at_ns and self._now_ns)

    patch.set(Raft, "read_index", by_an_old_clock)


@_bug(
    "voters vote although they have just heard a leader", "thesis §4.2.3, on which leases rely", "isolated leaseholders"
)
def promise_ignored(patch: Patches) -> None:
    patch.set(Raft, "_in_vote_embargo", lambda self: self.role is RaftRole.LEADER)


@_bug("leases and promises last as long as each node's own election timeout", "release 0.2.0; TiKV #9728", "tests")
def lease_by_own_timeout(patch: Patches) -> None:
    patch.set(RaftConfig, "vote_embargo_ns", property(lambda self: self.settings.election_timeout_ns))
    patch.set(RaftConfig, "lease_ns", property(lambda self: self.vote_embargo_ns * 9 // 10))


@_bug("a learner's answer counts for a read", "pitfall 33, on the way of a read", "learners")
def learner_confirms_reads(patch: Patches) -> None:
    def confirm_reads(self: Raft) -> None:
        if not self._reads.pending:
            return
        echoed = sorted(
            self._reads.position if peer == self.id else progress.read_position
            for peer, progress in self.progress.items()
        )
        for done in self._reads.confirm(echoed[-majority_of(len(self.configuration.voters))]):
            for read in done.reads:
                self._release_read(read.origin, read.context, done.index)

    patch.set(Raft, "_confirm_reads", confirm_reads)


@_bug("a follower serves linearizable reads from what it has", "Redis: READONLY at a replica", "followers")
def follower_reads_without_asking(patch: Patches) -> None:
    _read_without_a_round(patch, RaftRole.FOLLOWER)


@_bug("reads are served as soon as they have a read index", "pitfall 15", "followers")
def read_before_its_index_is_applied(patch: Patches) -> None:
    on_applied = patch.set(ReadRounds, "on_applied", lambda self, through: on_applied(self, Index(1 << 62)))


@_bug("a pipelined read passes one that waits for the disk, and is accepted", "order of a pipeline", "cold pages")
def pipelined_read_passes_parked_one(patch: Patches) -> None:
    patch.set(ParkedReads, "is_behind", lambda self, request: False)
    patch.set(_ConcurrentReads, "accept", lambda self, reply: True)


@_bug("reads do not wait for an entry that waits for the disk", "thesis §6.4", "cold pages")
def read_passes_parked_entry(patch: Patches) -> None:
    def request_later_entries(self: Replica, machine: StateMachine) -> None:
        self.reads.rounds.on_applied(self.unapplied[0].index)

    patch.set(Replica, "_request_later_entries", request_later_entries)


@_bug("a leader and a learner that asks for a read index count as a quorum", "thesis §4.2.1", "followers")
def learner_is_half_a_quorum(patch: Patches) -> None:
    def is_quorum_with(self: Raft, peer: ReplicaId) -> bool:
        return original(self, peer) or peer in self.configuration.learners

    original = patch.set(Raft, "_is_quorum_with", is_quorum_with)


@_bug("a follower's read counts only the new half of a joint configuration", "thesis §4.3", "reads during moves")
def read_ignores_outgoing_voters(patch: Patches) -> None:
    def is_quorum_with(self: Raft, peer: ReplicaId) -> bool:
        voters = self.configuration.voters
        return len({self.id, peer}.intersection(voters)) >= majority_of(len(voters))

    patch.set(Raft, "_is_quorum_with", is_quorum_with)


@_bug("a follower's read takes the read index that an earlier read has asked for", "thesis §6.4", "followers")
def read_joins_request_in_flight(patch: Patches) -> None:
    def enqueue(self: ReadRounds, request: Request) -> None:
        joins = self._rounds and self._raft.role is RaftRole.FOLLOWER
        (self._rounds[max(self._rounds)] if joins else self._queue).append(request)

    patch.set(ReadRounds, "enqueue", enqueue)


@_bug("a new leader sends a follower a read index before its first commit", "etcd #7331", "reads during transfers")
def follower_answered_before_first_commit(patch: Patches) -> None:
    def on_request(self: Raft, message: ReadIndexRequest) -> None:
        if self.role is RaftRole.LEADER and self._is_quorum_with(message.from_):
            self._release_read(message.from_, message.context, self.log.commit)
        else:
            original(self, message)

    original = patch.set(Raft, "_on_read_index_request", on_request)


@_bug(
    "a follower commits up to a read index whatever its log has there", "Raft §5.3, Log Matching", "returning leaders"
)
def read_index_commits_any_entry(patch: Patches) -> None:
    def on_reply(self: Raft, message: ReadIndexReply) -> None:
        self._commit_to(min(message.index, self.log.last_index))
        original(self, message)

    original = patch.set(Raft, "_on_read_index_reply", on_reply)


@_bug("a follower judges expiry by the time of its last entry", "Redis before 3.2: replicas", "ttl")
def follower_reads_by_log_time(patch: Patches) -> None:
    def on_reply(self: Raft, message: ReadIndexReply) -> None:
        original(self, msgspec.structs.replace(message, time_ms=1))

    original = patch.set(Raft, "_on_read_index_reply", on_reply)


# --- Leases and locks ---------------------------------------------------------------------------------------------------


@_bug("a keep-alive is acknowledged, and not stored", "etcd: keep-alives live in the leader's memory", "lease")
def keep_alive_not_stored(patch: Patches) -> None:
    def retime(self: KeyTable, key: bytes, namespace: int, lifetime: Lifetime, *kind: object) -> None:
        if namespace != LEASES:
            original(self, key, namespace, lifetime, *kind)

    original = patch.set(KeyTable, "set_lifetime", retime)


@_bug("the newest claim holds a lock", "a lock recipe that sorts its waiters the wrong way round", "lock")
def newest_claim_holds(patch: Patches) -> None:
    def queue(table: KeyTable, lock: bytes) -> list[int]:
        return [lease for lease in reversed(leases.lock_claims(table, lock)) if table.is_lease_alive(lease)]

    patch.set(leases, "queue", queue)


@_bug("a slot forgets the tokens that it has seen", "Jepsen on etcd 3.4.3: locks without fencing lose updates", "lock")
def fence_not_raised(patch: Patches) -> None:
    patch.set(leases, "store_fence", lambda table, key, value: None)


# --- Eviction -----------------------------------------------------------------------------------------------------------


@_bug("a victim is evicted though it was written after the choice", "a check by the proposer only", "evict")
def rewritten_victim_evicted(patch: Patches) -> None:
    def evict(
        table: KeyTable, keys: list[bytes], namespace: int, chosen_at: int, space: tuple[int, int], *, is_strict: bool
    ) -> None:
        original(table, keys, namespace, table.revision, space, is_strict=is_strict)

    original = patch.set(eviction, "evict", evict)


@_bug("a cache evicts for as long as a node reports a shortage", "a file that does not shrink", "large values")
def eviction_until_space_is_free(patch: Patches) -> None:
    def limits_of(self: SpaceLimiter, shard: ShardId, namespace: int, protected: tuple[int, int]) -> tuple[int, int]:
        return (0, 0) if self.causes(namespace) else original(self, shard, namespace, protected)

    original = patch.set(SpaceLimiter, "limits_of", limits_of)


@_bug("evictable keys count as keys of average size", "raftcache 0.5.0", "evict")
def evictable_bytes_by_average(patch: Patches) -> None:
    def evictable(self: NamespaceTable, number: int) -> KeyTotals:
        totals, used = original(self, number), self.usage(number)
        return KeyTotals(
            totals.keys, used.record_bytes * totals.keys // max(1, used.keys), totals.key_bytes, totals.paged_bytes
        )

    original = patch.set(NamespaceTable, "evictable", evictable)


@_bug("a sampled victim stays listed after its eviction", "a pool of samples that is never cleaned", "sampled eviction")
def sampled_victim_kept(patch: Patches) -> None:
    patch.set(EvictionPolicy, "_spare", lambda self, key: None)


@_bug("each replica evicts by its own ranking", "Redis with `replica-ignore-maxmemory no`", "evict")
def victims_chosen_at_apply(patch: Patches) -> None:
    def evict(
        table: KeyTable, keys: list[bytes], namespace: int, chosen_at: int, space: tuple[int, int], *, is_strict: bool
    ) -> None:
        ranking = table.indexes.eviction_policies.get(namespace)
        victims = keys if ranking is None else ranking.victims(len(keys))
        original(table, victims, namespace, chosen_at, space, is_strict=is_strict)

    original = patch.set(eviction, "evict", evict)


# --- Expiry -------------------------------------------------------------------------------------------------------------


@_bug("a new leader takes its wall clock for the shard's time", "Redis: a replica with a fast clock is promoted", "ttl")
def time_by_wall_clock(patch: Patches) -> None:
    def settle(self: ClockSync, replica: Replica, poll: ClockPoll, now_ns: int) -> None:
        original(self, replica, poll, now_ns)
        replica.clock.sync(max(replica.clock.now_ms(now_ns), self._clock.wall_ms()), now_ns, poll.term)

    original = patch.set(ClockSync, "_set_shard_time", settle)


@_bug("a leader hides keys by its own estimate of the time", "the next leader brings them back", "ttl")
def expired_by_estimate(patch: Patches) -> None:
    patch.set(StateMachine, "read_hid_expired_key", False)


@_bug("reads do not write the renewal of a sliding TTL to the log", "etcd: keep-alives are not replicated", "ttl")
def renewal_not_logged(patch: Patches) -> None:
    patch.set(node_reads, "needs_renewal", lambda entry: False)


@_bug("a loaded state counts as indexed without a rebuild", "its expired keys are never removed", "expiry index")
def expiry_index_not_rebuilt(patch: Patches) -> None:
    def load(self: ExpiryMaintenance, table: KeyTable, *stored: Any) -> None:
        original(self, table, *stored)
        table.indexes.expiries.namespaces.clear()

    original = patch.set(ExpiryMaintenance, "__init__", load)


@_bug("a renewed key loses its entry in the expiry index", "it is never removed", "expiry index")
def renewed_entry_dropped(patch: Patches) -> None:
    original = patch.set(ExpiryIndex, "_correct", lambda self, queue, stale, due_ms: original(self, queue, stale, {}))


@_bug("segments of the expiry index are not verified", "a flipped bit keeps a key for ever", "expiry index")
def expiry_segment_not_verified(patch: Patches) -> None:
    patch.set(expiry_queues, "is_sealed", lambda record_key, record: True)


@_bug("the entries in segments are not counted", "a lost write keeps keys for ever", "expiry index")
def expiry_segments_not_counted(patch: Patches) -> None:
    def set_damaged(self: expiry_queues.NamespaceExpiries, damage: str) -> None:
        if "is missing" not in damage:
            original(self, damage)

    original = patch.set(expiry_queues.NamespaceExpiries, "set_damaged", set_damaged)


@_bug("the scrub ignores the expiry index", "an outdated segment keeps a key for ever", "expiry index")
def scrub_ignores_expiry_index(patch: Patches) -> None:
    patch.set(ExpiryIndex, "check", lambda self, namespace, record: None)


# --- Watch --------------------------------------------------------------------------------------------------------------


@_bug("events for a stalled watcher are dropped", "etcd #17529: a starved stream loses events", "watch")
def slow_watcher_skipped(patch: Patches) -> None:
    def tell(self: ShardFeed, cursor: WatchCursor, events: WatchEvents, through: int) -> None:
        if cursor.watcher.sink.accepts_events():
            original(self, cursor, events, through)

    original = patch.set(ShardFeed, "_send_events", tell)


@_bug(
    "a watcher that comes back goes on from now", "Redis: keyspace notifications are lost between connections", "watch"
)
def watch_resumes_from_now(patch: Patches) -> None:
    patch.set(hub, "WatchCursor", lambda *given, from_now: WatchCursor(*given, from_now=True))


@_bug(
    "a watcher begins at the revision of the nearest replica",
    "a follower that lags reports old writes as news",
    "lagging watches",
)
def now_of_a_follower(patch: Patches) -> None:
    def start_confirming(self: hub.WatchHub, feed: ShardFeed) -> None:
        from_now = all(cursor.from_now for cursor in feed.unconfirmed)
        hub.Request = partial(Request, consistency=Consistency.STALE) if from_now else Request
        original(self, feed)
        hub.Request = Request

    original = patch.set(hub.WatchHub, "_start_confirming", start_confirming)


# --- Retries, states, snapshots -----------------------------------------------------------------------------------------


@_bug("the state machine forgets what it answered to a session", "pitfall 31; etcd #14890", "failovers")
def no_dedup(patch: Patches) -> None:
    admit = SessionTable.admit

    def forgetful(self: SessionTable, stamp: SessionStamp, index: Index, position: int) -> object:
        session = self._sessions.get(stamp.session)
        if session is not None:
            session.unfold_runs()
            session.replies.pop(stamp.sequence, None)
        return admit(self, stamp, index, position)

    patch.set(SessionTable, "admit", forgetful)


@_bug("a write is applied before its predecessor", "the order of a pipeline", "retried pipelines")
def predecessor_ignored(patch: Patches) -> None:
    patch.set(SessionTable, "order_refusal", lambda self, session, stamp: None)


@_bug("a session forgets one reply more than was acknowledged", "off by one; found by review", "retried pipelines")
def one_reply_too_many(patch: Patches) -> None:
    acknowledge = SessionTable._acknowledge

    def forgetful(self: SessionTable, session: ShardSession, first_unacked: int) -> None:
        acknowledge(self, session, first_unacked)
        session.unfold_runs()
        reply = session.replies.pop(first_unacked, None)
        if reply is not None:
            session.reply_bytes -= sessions._size(reply)
            self._reply_bytes -= sessions._size(reply)

    patch.set(SessionTable, "_acknowledge", forgetful)


@_bug(
    "which replies were acknowledged is not kept over a restart",
    "a copy that comes late is new again; found by review",
    "retried pipelines",
)
def acknowledgements_forgotten(patch: Patches) -> None:
    decode = sessions._decode

    def forgetful(key: bytes, record: bytes) -> ShardSession:
        session = decode(key, record)
        session.first_unacked = 1
        return session

    patch.set(sessions, "_decode", forgetful)


@_bug(
    "a write that was proposed and lost its leader is reported as failed",
    "'when in doubt, indefinite'; Raft §8",
    "failovers",
)
def failed_instead_of_unknown(patch: Patches) -> None:
    patch.set(PendingRequests, "fail", PendingRequests.refuse)


@_bug("writes with conditions are not among the changes that subscribers get", "a second way to write")
def writes_untold(patch: Patches) -> None:
    original = KeyTable.write

    def write(
        self: KeyTable,
        keys: Sequence[bytes],
        values: Sequence[bytes | None],
        namespace: int = 0,
        *,
        lifetimes: list[Lifetime],
        together: bool = False,
        slots: Sequence[Slot] | None = None,
        pause_at: int = NO_PAUSE,
        collections: set[bytes] | None = None,
        unversioned: set[bytes] | None = None,
    ) -> int:
        changes = self.changes
        if together:
            self.changes = None
        written = original(
            self,
            keys,
            values,
            namespace,
            lifetimes=lifetimes,
            together=together,
            slots=slots,
            pause_at=pause_at,
            collections=collections,
            unversioned=unversioned,
        )
        self.changes = changes
        return written

    patch.set(KeyTable, "write", write)


@_bug("a state comes back with an applied index that is one behind its data", "pitfall 42; etcd 3.5", "failovers")
def applied_index_apart(patch: Patches) -> None:
    original = ReplicaLifecycle._load_state

    def load(
        self: ReplicaLifecycle, replica_id: ReplicaId, shard: ShardId, log: ReplicaLog, state: StateStore
    ) -> StateMachine | None:
        machine = original(self, replica_id, shard, log, state)
        if machine is not None and log.start_index < machine.applied_index <= log.last_index():
            machine.applied_index = Index(machine.applied_index - 1)
        return machine

    patch.set(ReplicaLifecycle, "_load_state", load)


@_bug("a checkpoint is taken before all records of its state are stored", "RocksDB #13652")
def checkpoint_of_a_mixture(patch: Patches) -> None:
    def flush(self: Flusher, replica: Replica, then: Callable[[], None]) -> None:
        machine = replica.machine
        if machine is not None and not (machine.write_back.storing or machine.mid_entry):
            machine.begin_flush()
            machine.write_back.flushed = machine._position()
            self._storing[replica.replica_id] = replica
        then()

    patch.set(Flusher, "flush", flush)


@_bug("a snapshot leaves out the sessions", "pitfall 24", "snapshots")
def sessions_left_out(patch: Patches) -> None:
    original = SnapshotTransfers.install

    def install(self: SnapshotTransfers, replica: Replica, ready: Ready) -> None:
        original(self, replica, ready)
        if replica.machine is not None:
            sessions = replica.machine._sessions
            SessionTable.__init__(sessions, sessions._limits, sessions._shard, sessions.last_number)

    patch.set(SnapshotTransfers, "install", install)


# --- Shortage ---------------------------------------------------------------------------------------------------------


@_bug("a leader stays on a disk that is full or stuck", "hashicorp/raft #503; dqlite #589", "tests")
def bad_disk_keeps_leading(patch: Patches) -> None:
    patch.set(LeaderTransfers, "_shed_leaderships", lambda self: None)


@_bug("a leader takes deletes that its followers have no space for", "release 0.2.0", "tests")
def reserve_spent_on_deletes(patch: Patches) -> None:
    patch.set(SpaceGuard, "delete_refusal", lambda self, replica: self.write_refusal if self.refuses_deletes else "")


@_bug("a disk counts as fast while it answers within a tick", "release 0.2.0", "tests")
def outpaced_disk_unnoticed(patch: Patches) -> None:
    patch.set(LeaderTransfers, "_compare_latency", lambda self: None)


@_bug("entries pile up in memory before a stuck disk", "release 0.2.0", "tests")
def backlog_unbounded(patch: Patches) -> None:
    patch.set(log_writer, "backlogged_replicas", lambda waiting, bytes_max: set())


@_bug("a node takes writes until the kernel kills it", "release 0.2.0", "tests")
def memory_unwatched(patch: Patches) -> None:
    def check_memory(self: SpaceGuard) -> None:
        self.write_refusal, self._log.starved_reason = self.disk_low, self._disk_starved

    patch.set(SpaceGuard, "check_memory", check_memory)


# --- Membership ---------------------------------------------------------------------------------------------------------


@_bug("a removed voter is still sent entries, and its acknowledgements count", "pitfall 7; Ongaro 2015", "learners")
def removed_node_counted(patch: Patches) -> None:
    rebuild = Raft._rebuild_progress

    def rebuild_progress(self: Raft, *, next_: Index) -> None:
        old = self.progress
        rebuild(self, next_=next_)
        if self.role is RaftRole.LEADER:
            self.progress = dict(sorted((old | self.progress).items()))

    def maybe_commit(self: Raft) -> None:
        reached = sorted((p.match for peer, p in self.progress.items() if peer not in self.configuration.learners))
        index = reached[-majority_of(len(self.configuration.voters))]
        if index > self.log.commit and index >= self._term_start:
            self.log.commit_to(Index(index))
            self._on_leader_commit()

    patch.set(Raft, "_rebuild_progress", rebuild_progress)
    patch.set(Raft, "_maybe_commit", maybe_commit)


@_bug("a learner's acknowledgements count", "pitfall 33", "learners")
def learner_counted(patch: Patches) -> None:
    def maybe_commit(self: Raft) -> None:
        reached = sorted(progress.match for progress in self.progress.values())
        index = reached[-majority_of(len(self.configuration.voters))]
        if index > self.log.commit and index >= self._term_start:
            self.log.commit_to(Index(index))
            self._on_leader_commit()

    patch.set(Raft, "_maybe_commit", maybe_commit)


@_bug("two voters are exchanged without a joint configuration", "thesis §4.1; pitfall 3", "learners")
def joint_configuration_skipped(patch: Patches) -> None:
    original = configuration.change_configuration

    def changed(current: Configuration, change: ConfigurationChange) -> Configuration:
        after = original(current, change)
        return Configuration(voters=after.voters, learners=tuple(sorted({*after.learners, *after.learners_next})))

    patch.set(core, "change_configuration", changed)


@_bug("a configuration that was truncated stays in force", "thesis §4.1; pitfall 4", "truncated changes")
def truncated_configuration_stays(patch: Patches) -> None:
    def drop_known(self: Raft, entries: list[LogEntry]) -> list[LogEntry]:
        for at, entry in enumerate(entries):
            if entry.index > self.log.last_index:
                return entries[at:]
            if self.log.term(entry.index) != entry.term:
                self.log.truncate(entry.index)
                return entries[at:]
        return []

    patch.set(Raft, "_skip_known_entries", drop_known)


@_bug("a shard borrows quota before its lender has given it up", "shares add up to the limit at most", "quota")
def share_lent_twice(patch: Patches) -> None:
    patch.set(quota_allocator, "next_shares", quota_shares.ideal_shares)


# --- Redis pub/sub and scripts ----------------------------------------------------------------------------------------


@_bug("SUBSCRIBE is confirmed before the publishers know of it", "NATS: interest spreads asynchronously", "tests")
def subscribers_not_announced(patch: Patches) -> None:
    patch.set(SubscriberNodes, "_announce", lambda self, ends_ns, publishers: self._extend_lease(ends_ns))


@_bug("a late list of lease holders undoes an announcement", "memcached: a stale set after an invalidation", "tests")
def list_undoes_announcement(patch: Patches) -> None:
    patch.set(SubscriberNodes, "_on_announcement", lambda self, holder: self._holders.add(holder))


@_bug("a restarted lease server knows of no publisher", "a lease server without a grace period", "tests")
def publishers_forgotten(patch: Patches) -> None:
    original = patch.set(LeaseServers, "_on_metadata", lambda self: original(self) or self._publishers.clear())


@_bug("a script goes on after a call whose reply it does not use has failed", "MongoDB: unacknowledged writes", "tests")
def one_way_error_ignored(patch: Patches) -> None:
    patch.set(bridge, "is_error", lambda reply: False)


@_bug("a leader runs the rest of a call whose script it has lost", "Redis: NOSCRIPT inside MULTI", "tests")
def lost_script_fails_alone(patch: Patches) -> None:
    def maybe_complete(self: CallTransfer, sender: NodeId, call: LeaderCall) -> bool:
        if not original(self, sender, call):
            for arguments in call.commands:
                arguments[0] = b"EVALSHA" if arguments[0].startswith(b"#") else arguments[0]
        return bool(call.commands)

    original = patch.set(CallTransfer, "maybe_complete", maybe_complete)


@_bug("a commit does not check the conditions in its parts", "a lost update", "hash")
def commit_parts_unchecked(patch: Patches) -> None:
    original = patch.set(
        stepped_commit, "read_part", lambda table, commit, number: replace(original(table, commit, number), seen=[])
    )


# --- Redis collections ------------------------------------------------------------------------------------------------


@_bug("a move commits its pop and its push separately", "RPOP and LPUSH in place of RPOPLPUSH", "queue")
def move_in_two_commits(patch: Patches) -> None:
    second_halves: dict[CallBatch, Operation] = {}

    def request(self: BatchScheduler, batch: CallBatch, operation: Operation) -> None:
        second_halves.pop(batch, None)
        if isinstance(operation, OptimisticCommit) and len(operation.changes) == 2:
            second_halves[batch] = replace(operation, seen=[], changes=operation.changes[1:], replies=[])
            operation = replace(operation, changes=operation.changes[:1])
        original_request(self, batch, operation)

    def on_reply(self: CallExecutor, batch: CallBatch, reply: Reply) -> bool:
        second, result = second_halves.pop(batch, None), reply.result
        if second is None or not isinstance(result, CommitResult) or not result.succeeded or result.cached_reply:
            return original_on_reply(self, batch, reply)
        original_request(self._scheduler, batch, second)
        return False

    original_request = patch.set(BatchScheduler, "request", request)
    original_on_reply = patch.set(CallExecutor, "_on_reply", on_reply)


@_bug("a command whose leader did not respond is sent again as a new one", "thesis §6.3", "pop")
def retried_pop_applied_twice(patch: Patches) -> None:
    def on_error(self: Dispatcher, slot_request: SlotRequest, error: RaftCacheError) -> None:
        original(self, slot_request, error if error.definite else Unavailable(error.message))

    original = patch.set(Dispatcher, "on_error", on_error)


@_bug("a pipeline that the leader has ended early is sent again from its start", "thesis §6.3", "queue")
def cut_pipeline_repeated(patch: Patches) -> None:
    def succeed(self: _PipelineRequest, replies: list[bytes]) -> None:
        original(self, replies if len(replies) == len(self.commands) else [])

    original = patch.set(_PipelineRequest, "succeed", succeed)


@_bug("the parts of a combined write in doubt are sent again singly", "thesis §6.3", "pop")
def combined_write_applied_twice(patch: Patches) -> None:
    def on_error(self: Dispatcher, slot_request: SlotRequest, error: RaftCacheError) -> None:
        original(self, slot_request, Unavailable(error.message) if slot_request.is_combined() else error)

    original = patch.set(Dispatcher, "on_error", on_error)


@_bug("an XADD in doubt is reported as refused", "TRYAGAIN promises that nothing has happened", "groups")
def doubt_reported_as_refusal(patch: Patches) -> None:
    def on_error(self: Dispatcher, slot_request: SlotRequest, error: RaftCacheError) -> None:
        if error.definite or not any(command[0] == b"XADD" for command in slot_request.commands):
            original(self, slot_request, error)
        else:
            self.fail(slot_request, Unavailable(error.message))

    original = patch.set(Dispatcher, "on_error", on_error)


@_bug("the entries that a woken consumer gets do not become pending", "XREADGROUP with NOACK", "groups")
def delivery_not_pending(patch: Patches) -> None:
    def deliver(view: SlotView, member: GroupMember, lo: int, hi: int, options: ReadOptions) -> object:
        options.needs_ack = not view.call.waiter
        return original(view, member, lo, hi, options)

    original = patch.set(stream_reads, "_deliver", deliver)


@_bug("a group does not advance past the last of several delivered entries", "an off-by-one error", "groups")
def entry_delivered_twice(patch: Patches) -> None:
    def deliver(view: SlotView, member: GroupMember, lo: int, hi: int, options: ReadOptions) -> object:
        reply = original(view, member, lo, hi, options)
        member.group.last_id = member.stream.id_at(max(lo, hi - 2))
        return reply

    original = patch.set(stream_reads, "_deliver", deliver)


@_bug("XACK counts an entry and leaves it pending", "Redis: a failover forgets an XACK", "groups")
def ack_not_stored(patch: Patches) -> None:
    patch.set(ConsumerGroup, "remove_pending", lambda self, entry_id: self.pending(entry_id) is not None)


@_bug("XADD wakes the consumers of only one group, and the sweep the others", "a lost wake-up", "groups")
def one_group_woken(patch: Patches) -> None:
    def wake_all(self: WaiterRegistry, shard: Any, queues: Iterable[KeyQueue]) -> Any:
        return original(self, shard, [*queues][:1])

    def hand_off(self: WaiterRegistry, handoff: Handoff, key: bytes, collection: Collection) -> None:
        pass

    original = patch.set(WaiterRegistry, "_wake_all", wake_all)
    patch.set(WaiterRegistry, "hand_off", hand_off)


@_bug("a node does not tell a new leader of its blocked clients", "a lost wake-up", "groups")
def waiters_not_registered_again(patch: Patches) -> None:
    def end_series(self: WaiterFeed) -> None:
        self._known = set()
        original(self)

    original = patch.set(WaiterFeed, "_end_series", end_series)


@_bug("a retry gets whatever the attempt that it has joined responds", "thesis §6.3", "tests")
def retry_takes_unlogged_response(patch: Patches) -> None:
    def respond(self: RunningCall, outcome: bytes | RaftCacheError, *, keeps_memory: bool = False) -> None:
        self.is_logged = True
        original(self, outcome, keeps_memory=keeps_memory)

    original = patch.set(RunningCall, "respond", respond)


@_bug("the commands of a client that has gone are sent after an outage", "a retry storm's late writes", "tests")
def commands_outlive_their_client(patch: Patches) -> None:
    patch.set(ClientState, "has_given_up", lambda self: False)


@_bug("an ordered write passes one that waits for a latch", "the order of a pipeline", "tests")
def ordered_write_passes_latched(patch: Patches) -> None:
    def is_latched(self: PostponedWrites, write: Request) -> bool:
        self._ordered.clear()
        return original(self, write)

    original = patch.set(PostponedWrites, "_is_latched", is_latched)


@_bug("a commit does not check that its collections are the versions that it has read", "a lost update", "hash")
def commit_ignores_versions(patch: Patches) -> None:
    original = patch.set(OptimisticCommit, "evaluate", lambda self, state: original(replace(self, seen=[]), state))


@_bug("a read hides an expired field by its clock alone", "time that decides state goes through the log", "field")
def field_expires_without_a_commit(patch: Patches) -> None:
    original = patch.set(
        Hash, "__init__", lambda self, collection, now_ms, is_strict=False: original(self, collection, now_ms)
    )


@_bug("some overwrites of a page are lost, on all replicas alike", "state hashes cannot reveal it", "hash")
def page_write_lost(patch: Patches) -> None:
    def splice_page(self: WriteSet, key: bytes, splices: bytes) -> None:
        original(self, key, splices)
        old, new = self._keys.stored(key, PAGES), self._pages[-1][1]
        # Losing a change of size could break the whole collection, so that clients would see errors instead of values.
        if old is not None and len(old.value) == len(new) and not crc32(new) % 10:
            self._pages.pop()

    original = patch.set(WriteSet, "splice_page", splice_page)


@_bug("a command that pauses reads the remaining pages of a newer version", "a read without a snapshot", "hash")
def pages_of_two_versions(patch: Patches) -> None:
    def page(self: ReplicaReader, owner: KeyEntry, namespace: int, page_key: bytes) -> bytes | None:
        found = self._machine.table.stored(page_key, PAGES)
        return None if found is None else found.value

    patch.set(ReplicaReader, "page", page)


@_bug("the pages of a deleted collection are never deleted", "each page has a key or is garbage", "hash")
def pages_orphaned(patch: Patches) -> None:
    patch.set(KeyTable, "release_pages", lambda self, slot, root: None)


@_bug("a Redis read at a follower uses the read index of an earlier read", "thesis §6.4", "tests")
def local_read_reuses_index(patch: Patches) -> None:
    def group(self: ReadIndexes, shard: ShardId, namespace: int, slot: Slot, consistency: Consistency) -> Any:
        for attempt in self._attempts._in_flight:
            sent = attempt.owner
            if isinstance(sent, ReadGroup) and (attempt.shard, sent.check.namespace) == (shard, namespace):
                return sent
        return original(self, shard, namespace, slot, consistency)

    original = patch.set(ReadIndexes, "group", group)


@_bug("a follower serves a Redis read whose index the leader has applied in its place", "thesis §6.4", "hash")
def local_read_ahead_of_apply(patch: Patches) -> None:
    original = patch.set(ReadIndex, "confirm", lambda self, index, shard_time_ms: original(self, 0, shard_time_ms or 1))


@_bug("the direct path reads by a lease that has expired", "thesis §6.4.1", "direct reads by lease")
def direct_read_by_expired_lease(patch: Patches) -> None:
    original = patch.set(Replica, "can_read_by_lease", lambda self, now_ns: original(self, 1))


@_bug("the direct path keeps the read index of its connection's last batch", "thesis §6.4", "reads")
def direct_read_keeps_index(patch: Patches) -> None:
    kept: dict[tuple[DirectQueue, ShardId], ReadIndex] = {}

    def on_read_index(self: _ReadBatch, read_index: ReadIndex) -> None:
        kept[self.queue, read_index.shard] = read_index
        on_index(self, read_index)

    def join_group(self: DirectReads, batch: _ReadBatch, keys: list[bytes]) -> bool:
        if (old := kept.pop((batch.queue, batch.owners[slot_in(batch.namespace, keys[0])]), None)) is None:
            return join(self, batch, keys)
        batch.read_indexes.append(old)
        batch.queue.make_ready()
        return True

    on_index = patch.set(_ReadBatch, "on_read_index", on_read_index)
    join = patch.set(DirectReads, "_join_group", join_group)


@_bug("a new read gets the read index that the rest of its pipeline has kept", "thesis §6.4", "tests")
def pipeline_shares_old_index(patch: Patches) -> None:
    def maybe_add(self: LocalReads, read: SlotRequest) -> bool:
        parts = read.parts()
        parts[-1].read_index = next((each.read_index for each in parts if each.read_index), None)
        return original(self, read)

    original = patch.set(LocalReads, "maybe_add", maybe_add)
    requeue = patch.set(SlotQueues, "requeue", lambda self, requests, merged_max: requeue(self, requests, MERGED_MAX))


@_bug("a pipeline of small reads never checks its time budget", "a turn is bounded", "tests")
def cheap_reads_ignore_time(patch: Patches) -> None:
    patch.set(direct_reads, "COMMANDS_PER_CLOCK_READ", MERGED_MAX)


@_bug("a deep pipeline runs on while its client reads no replies", "Redis: unlimited output buffers", "tests")
def pipeline_ignores_backpressure(patch: Patches) -> None:
    original = patch.set(SlotQueues, "release", lambda self, is_backed_up: original(self, is_backed_up=False))


@_bug("a pipelined PUBLISH overtakes the writes before it", "the order of a pipeline", "tests")
def publish_overtakes_writes(patch: Patches) -> None:
    def after_earlier(client: RedisClient, pending: Any, resume: Callable[[], None]) -> None:
        return resume() if pending.is_publish else original(client, pending, resume)

    original = patch.set(ordering, "after_earlier", after_earlier)


@_bug("the requests of two databases are merged", "the order of a pipeline", "databases")
def databases_share_a_queue(patch: Patches) -> None:
    patch.set(SlotRequest, "slot_queue_key", lambda self: self.slot)


@_bug("a connection checks the kind of its database only once", "a cache without invalidation", "tests")
def database_kind_checked_once(patch: Patches) -> None:
    def update(self: DatabaseKind, client: RedisClient, services: Any) -> bool:
        return self.pinned or bool(original(self, client, services))

    original = patch.set(DatabaseKind, "update", update)


@_bug("a batch reads the keys of a commit in flight, and does not compare them", "a lost update", "hash")
def overlapping_batches_unchecked(patch: Patches) -> None:
    def operations(self: CommitBuilder, replies: list[tuple[SessionStamp, bytes]]) -> Iterator[Operation | None]:
        view = self._view
        view.keys.stored = {
            key: each for key, each in view.keys.stored.items() if not any(key in keys for keys in view.in_flight_keys)
        }
        return original(self, replies)

    original = patch.set(CommitBuilder, "operations", operations)
    patch.set(BatchView, "check_not_in_flight", lambda self, key: None)


@_bug("a pipelined EXEC is queued in steps, and later commands overtake it", "the order of a pipeline", "hash")
def pipelined_exec_overtaken(patch: Patches) -> None:
    original = patch.set(_RunningExec, "proceed", lambda self, at_once=False: original(self))


# --- Healing and balance ----------------------------------------------------------------------------------------------


@_bug("a follower counts unless a snapshot is on its way to it", "release 0.4.0", "cannot receive snapshots")
def stuck_follower_counted(patch: Patches) -> None:
    patch.set(Raft, "_needs_snapshot", lambda self, progress: progress.state is ProgressState.SNAPSHOT)
    patch.set(Progress, "measure_lag", lambda self, commit: None)
    patch.set(cluster_status, "_is_catching_up", lambda report, leader, match: False)


@_bug("voters count although they cannot reach each other", "release 0.4.0", "cut")
def broken_link_ignored(patch: Patches) -> None:
    patch.set(cluster_status, "_mark_broken_links", lambda shard, statuses: None)


@_bug("a new replica takes a voter's place before it has any data", "thesis §4.2.1", "slow learner")
def empty_learner_promoted(patch: Patches) -> None:
    patch.set(membership, "learner_lag", lambda raft, learner, lag_entries_max: "")


@_bug("nodes of one host count as different hosts", "replicas of a shard never share a host", "shared host")
def hosts_ignored(patch: Patches) -> None:
    patch.set(NodeMetadata, "locality", property(lambda self: Locality(self.zone, self.rack)))
    patch.set(NodeMetadata, "host_key", property(lambda self: self.name))


@_bug("the catalog's own voters are not healed", "nothing heals without the catalog", "lost node")
def catalog_not_healed(patch: Patches) -> None:
    def heal(self: Any) -> planner.Decisions:
        return (step for step in original(self) if getattr(step, "shard", None) != 0)

    original = patch.set(planner._Planner, "heal", heal)


@_bug("a replica moves to any node that has fewer", "CockroachDB #104292", "shared host")
def balance_without_margin(patch: Patches) -> None:
    patch.set(score, "MARGIN", 0.5)


@_bug("balancing takes a leader from the node that sends its requests", "no step undoes another", "one sender")
def sender_not_kept(patch: Patches) -> None:
    def balance_leaders(self: Any) -> planner.Decisions:
        self._kept.clear()
        # A plan that has just moved a leader would otherwise even the nodes out with another one.
        return iter(()) if self._leader_changes else original(self)

    original = patch.set(planner._Planner, "balance_leaders", balance_leaders)


@_bug(
    "new voters get their votes one at a time", "four voters in three zones do not survive a zone", "shrinking shards"
)
def voters_added_one_by_one(patch: Patches) -> None:
    def growth_step(incoming: Any, raft: Raft, lag_entries_max: int) -> Any:
        return original(incoming[:1], raft, lag_entries_max)

    original = patch.set(replica_count, "_growth_step", growth_step)


@_bug(
    "a shard that shrinks keeps its voters regardless of their zones",
    "replicas are spread over zones",
    "shrinking shards",
)
def shrinking_ignores_zones(patch: Patches) -> None:
    patch.set(replica_count, "total_overlap", lambda localities: ())


# --- Splits -----------------------------------------------------------------------------------------------------------


def _alter_command(patch: Patches, kind: type, alter: Callable[[Any, SlotOwnership, KeyTable], Any]) -> None:
    """Makes every replica apply what `alter` returns in place of a split's command of this `kind`."""

    def execute(self: Any, ownership: SlotOwnership, table: KeyTable, index: Index, position: int) -> Any:
        return original(alter(self, ownership, table), ownership, table, index, position)

    original = patch.set(kind, "execute", execute)


@_bug("a shard closes although writes have come in since its copy was compared", "a cutover without a fence", "splits")
def close_anywhere(patch: Patches) -> None:
    def execute(self: CloseShard, ownership: SlotOwnership, table: KeyTable, index: Index, position: int) -> Any:
        return close(self, ownership, table, Index(self.after + 1), 0)

    def take_last_step(self: SplitCopy) -> None:
        self._last_step.compared = self._last_step.compared and self._machine.applied_index
        last_step(self)

    patch.set(SplitGate, "blocks", lambda self, request: False)
    close = patch.set(CloseShard, "execute", execute)
    last_step = patch.set(SplitCopy, "_take_last_step", take_last_step)


@_bug("a delete is not copied to the child, and no checksum is compared", "a deleted key returns", "many splits")
def lost_change_not_compared(patch: Patches) -> None:
    def on_changed(self: SplitCopyTracker, record_key: bytes, size: int, is_new: bool) -> None:
        if size:
            original(self, record_key, size, is_new)

    original = patch.set(SplitCopyTracker, "on_changed", on_changed)
    _alter_command(patch, ImportRecords, lambda command, ownership, table: replace(command, checksum=None))


@_bug("a child applies copied records that come twice or late", "old values overwrite newer ones", "repeated imports")
def import_not_numbered(patch: Patches) -> None:
    _alter_command(patch, ImportRecords, lambda command, owner, table: replace(command, number=owner.import_number + 1))


@_bug("copied records do not raise the child's revision", "its checkpoints fail verification", "restarted children")
def import_keeps_revision(patch: Patches) -> None:
    _alter_command(patch, ImportRecords, lambda command, ownership, table: replace(command, revision=0))


@_bug("the children are opened when the closing is proposed, not applied", "two shards serve a slot", "splits")
def open_before_close(patch: Patches) -> None:
    def take_last_step(self: SplitCopy) -> None:
        original(self)
        if self._last_step.is_closing:
            machine, ownership = self._machine, self._machine.ownership
            machine.ownership = replace(ownership, split=self.split.first_child, split_at=self.split.at)
            commands, machine.ownership = open_commands(machine, 0), ownership
            for child, command in commands.items():
                self._context.send(child, command, lambda outcome: None)

    original = patch.set(SplitCopy, "_take_last_step", take_last_step)


@_bug("a repeated `OpenShard` sets the child's revision again", "a command that is not idempotent", "splits")
def opened_again(patch: Patches) -> None:
    def alter(command: OpenShard, ownership: SlotOwnership, table: KeyTable) -> OpenShard:
        table.revision = command.revision
        return command

    _alter_command(patch, OpenShard, alter)


@_bug("a child continues from the revision of its newest record", "fencing tokens go back", "splits")
def revision_of_newest_record(patch: Patches) -> None:
    def alter(command: OpenShard, ownership: SlotOwnership, table: KeyTable) -> OpenShard:
        records = table.records.scan(layout.TABLE_DATA, layout.table_end(layout.TABLE_DATA))
        revisions = [layout.decode_record(key, record).mod_revision for key, record in records]
        return replace(command, revision=max(revisions, default=Revision(0)))

    _alter_command(patch, OpenShard, alter)


@_bug("a cancel drops the children before `AbortSplit` is applied", "the parent's log decides a split", "late cancels")
def cancel_without_abort(patch: Patches) -> None:
    def cancelled(metadata: ClusterMetadata, parent: ShardMetadata) -> ClusterMetadata:
        assert isinstance(parent.change, Split), "only splits are cancelled here"
        shards = {number: shard for number, shard in metadata.shards.items() if number not in parent.change.children}
        return original(replace(metadata, shards=shards), parent)  # type: ignore[no-any-return]

    original = patch.set(job_submit, "with_split_cancelled", cancelled)


@_bug("a split is recorded as done before its children are open", "nobody is left to open them", "many splits")
def split_recorded_early(patch: Patches) -> None:
    def open_children(self: Splitter, replica: Replica, machine: StateMachine) -> None:
        self._record(replica.shard, machine.ownership.split, with_split_finished)
        original(self, replica, machine)

    original = patch.set(Splitter, "_open_children", open_children)


@_bug("a child starts its time at the wall clock, as a new shard does", "its parent's may be behind", "splits ttl")
def child_time_by_wall_clock(patch: Patches) -> None:
    def settle(self: ClockSync, replica: Replica, poll: ClockPoll, now_ns: int) -> None:
        assert replica.machine is not None, "a leader has a state"
        table = replica.machine.table
        is_filling, table.is_filling = table.is_filling, False
        original(self, replica, poll, now_ns)
        table.is_filling = is_filling

    original = patch.set(ClockSync, "_set_shard_time", settle)


@_bug("each child inherits its parent's whole quota share", "shares add up to the limit at most", "splits quota")
def whole_share_inherited(patch: Patches) -> None:
    patch.set(OpenShard, "_part_of_share", lambda self, share, *, held, parent_held: share)


@_bug("a write in a session goes to the owner of its slot", "only the parent knows its outcome", "splits")
def session_write_routed_by_slot(patch: Patches) -> None:
    patch.set(router, "shard_of_session", lambda session_id: ShardId(0))


@_bug("a closed shard refuses a retry before it looks into the session", "YugabyteDB #14005", "splits")
def closed_shard_refuses_retries(patch: Patches) -> None:
    def admit(self: EntryApplier, stamp: SessionStamp, index: Index, position: int) -> Any:
        return original(self, stamp, index, position) if self._executor.is_open else self._executor._not_open_failure()

    original = patch.set(EntryApplier, "_admit", admit)


@_bug("a node refuses a retry because its own map says that the shard is closed", "a map proves nothing", "splits")
def retry_refused_by_map(patch: Patches) -> None:
    def by_shard(self: Router, requests: Any) -> dict[ShardId, list[Request]]:
        found = original(self, requests)
        for shard in sorted(found.keys() - self._registry.owners.keys()):
            for request in [each for each in found[shard] if each.stamp is not None]:
                found[shard].remove(request)
                self._pending.reply(request, WrongShard(f"shard {shard} was split"), shard)
        return found

    original = patch.set(Router, "_by_shard", by_shard)


@_bug("a retry for a removed shard gets `WrongShard`, not `SessionExpired`", "when in doubt, indefinite", "splits")
def gone_is_wrong_shard(patch: Patches) -> None:
    def by_shard(self: Router, requests: Any) -> dict[ShardId, list[Request]]:
        kept = []
        for request in requests:
            if request.stamp is not None and self._registry.is_gone(sessions.shard_of_session(request.stamp.session)):
                self._pending.reply(request, WrongShard("the session's shard was removed"), ShardId(-1))
            else:
                kept.append(request)
        return original(self, kept)  # type: ignore[no-any-return]

    original = patch.set(Router, "_by_shard", by_shard)


def _scan_as_empty(patch: Patches, phase: ShardPhase) -> None:
    """Makes shards in this `phase` return an empty page to a scan, because they own no slot."""

    def read(
        self: StateMachine,
        operation: Operation,
        slot: Slot,
        now_ms: int = 0,
        namespaces_epoch: int = ANY_EPOCH,
        nonblocking: bool = False,
    ) -> Any:
        if isinstance(operation, Scan) and self.ownership.phase is phase:
            return ScanResult(self.revision, [], 0)
        return original(self, operation, slot, now_ms, namespaces_epoch, nonblocking)

    original = patch.set(StateMachine, "read", read)


@_bug("a closed shard returns an empty page to a scan", "a client with an old map misses keys", "splits")
def closed_shard_scanned(patch: Patches) -> None:
    _scan_as_empty(patch, ShardPhase.CLOSED)


@_bug("a child that is not open returns an empty page to a scan", "a client with a new map misses keys", "splits")
def filling_shard_scanned(patch: Patches) -> None:
    patch.set(Router, "_keep_until_open", lambda self, shard, waiting, now_ns: waiting)
    _scan_as_empty(patch, ShardPhase.FILLING)


@_bug("a watcher that is behind skips to its child's first revision", "the parent has the changes", "splits watch")
def parent_history_skipped(patch: Patches) -> None:
    def fetch_from(self: HistoryFetcher, fetch: Any, source: ShardId) -> None:
        history = self._histories.running(source)
        if history is not None and fetch.after < history.machine.ownership.first_revision:
            fetch.done(HistoryPage(fetch.after, history.machine.ownership.first_revision, []), 0)
        else:
            original(self, fetch, source)

    original = patch.set(HistoryFetcher, "_fetch_from", fetch_from)


@_bug("the parent's changes are not cut to the child's slots", "a watcher gets them twice", "splits watch")
def parent_history_not_cut(patch: Patches) -> None:
    patch.set(HistoryPage, "within", lambda self, ranges: self)


@_bug("a watcher that is behind its child's first revision gets `Compacted`", "the parent has them", "splits watch")
def parent_history_not_asked(patch: Patches) -> None:
    def fetch_from(self: HistoryFetcher, fetch: Any, source: ShardId) -> None:
        if source == fetch.shard:
            original(self, fetch, source)
        else:
            fetch.compacted, fetch.nodes = True, []
            self._request_piece(fetch)

    original = patch.set(HistoryFetcher, "_fetch_from", fetch_from)


@_bug("a backup leaves out a shard that was split, and checks no slots", "its children replace it", "splits backup")
def split_shard_not_saved(patch: Patches) -> None:
    def cluster_after_splits(target: Any, cluster_id: int, split: set[int]) -> Any:
        cluster = original(target, cluster_id, split)
        if split:
            del cluster.shards[:]
        return cluster

    original = patch.set(save, "cluster_after_splits", cluster_after_splits)
    patch.set(BackupManifest, "check_slots", lambda self, *, path: None)


@_bug("a backup saves the children of a saved shard too, and checks no slots", "each slot once", "resumed backups")
def children_saved_beside_parent(patch: Patches) -> None:
    def choose_sources(cluster: Any, manifest: BackupManifest, failed: Any) -> Any:
        owners = {shard.shard for shard in cluster.shards if shard.ranges}
        shards = {number: each for number, each in manifest.shards.items() if number in owners}
        return original(cluster, replace(manifest, shards=shards), failed)

    original = patch.set(save, "_choose_sources", choose_sources)
    patch.set(BackupManifest, "check_slots", lambda self, *, path: None)


@_bug("a backup copies a replica that may be closed, filling or behind", "it lacks writes", "lagging backups")
def saved_without_read_barrier(patch: Patches) -> None:
    async def read_barrier(self: BackupAdmin, shard: ShardId) -> Any:
        return SimpleNamespace(index=0)

    patch.set(BackupAdmin, "_read_barrier", read_barrier)


@_bug("a flush waits for one shard only", "the others still serve the old number", "splits flush")
def flush_skips_shards(patch: Patches) -> None:
    original = patch.set(NamespaceSync, "shards_of", lambda self, number: {min(original(self, number))})


@_bug("a shard serves a number whatever name led to it", "a node misses a conversion", "conversions")
def renamed_namespace_served(patch: Patches) -> None:
    original = patch.set(NamespaceTable, "refusal", lambda self, number, epoch=0: original(self, number))


@_bug("a conversion ignores writes during its copy", "they stay in the original", "conversions")
def converted_despite_writes(patch: Patches) -> None:
    original = patch.set(
        NamespaceAdmin, "_update_names", lambda self, name, change, check=None: original(self, name, change)
    )


@_bug("a backup mixes shards from before and after a conversion", "the copy is incomplete", "conversions and backups")
def backup_spans_conversion(patch: Patches) -> None:
    patch.set(BackupManifest, "copied_before_rename", lambda self: {})


@_bug("only the catalog's leader tells shards of namespaces", "its link to a leader is broken", "broken link")
def namespaces_need_one_link(patch: Patches) -> None:
    patch.set(NamespaceSync, "_update_leaders", lambda self, replicas: None)


@_bug("a count continues in only one child of a shard", "a token names slots", "splits range")
def count_skips_a_child(patch: Patches) -> None:
    patch.set(scan, "shards_in", lambda gateway, slots: fanout.shards_in(gateway, slots)[:1])


@_bug("a range delete continues in only one child of a shard", "a token names slots", "splits range")
def range_delete_skips_a_child(patch: Patches) -> None:
    patch.set(ranges, "shards_in", lambda gateway, slots: fanout.shards_in(gateway, slots)[:1])


# --- The client cache: raftcache/shard/client_cache/ ---------------------------------------------------------------------


def _count_grants_from(patch: Patches, start: Callable[[CopyStore, HeldDelegation], float]) -> None:
    """Makes clients count the time of each grant from what `start` returns."""

    def on_response(self: CacheProtocol, response: Any) -> None:
        if response.HasField("grant") and response.delegation in self._by_id:
            response.grant.extend_at = start(self._store, self._by_id[response.delegation])
        original(self, response)

    original = patch.set(CacheProtocol, "on_response", on_response)


def _recall_nothing_for(patch: Patches, kind: type[Operation]) -> None:
    """Lets the operations of this `kind` enter the log whatever clients have cached."""
    original = patch.set(
        recall_gate, "written_by", lambda operation: None if isinstance(operation, kind) else original(operation)
    )


@_bug("a client counts its time from the arrival of the grant", "Gray and Cheriton, 1989", "caches lag")
def grant_counted_from_arrival(patch: Patches) -> None:
    _count_grants_from(patch, lambda copies, delegation: copies.now())


@_bug("a client counts its time from its latest request", "the grant may be for an older one", "caches lag")
def grant_counted_from_last_request(patch: Patches) -> None:
    _count_grants_from(patch, lambda copies, delegation: delegation.extend_at - delegation.extend_every)


@_bug("a client uses the whole duration of a delegation", "clocks run at different rates", "caches lag")
def grant_without_drift_margin(patch: Patches) -> None:
    def notice(extend_at: float, valid_ms: int, report_reads: bool) -> Any:
        return original(extend_at, valid_ms * 100 // cache_leader.CLIENT_PERCENT, report_reads)

    original = patch.set(cache_leader, "GrantNotice", notice)


@_bug("a leader grants time without asking a majority", "thesis §6.4", "caches old leaders")
def grant_without_quorum(patch: Patches) -> None:
    def extend(self: CacheLeader, delegation: Delegation, extend_at: float, now_ns: int, *, is_first: bool) -> None:
        original(self, delegation, extend_at, now_ns, is_first=False)
        if delegation in self._extensions and not delegation.recalls:
            self._on_confirmed([self._extensions.pop(delegation)], SimpleNamespace(result=None))

    original = patch.set(CacheLeader, "extend", extend)


@_bug("a client gets time although it owes an acknowledgement", "it could stop a write for ever", "caches silence")
def grant_despite_recall(patch: Patches) -> None:
    original = patch.set(cache_leader, "_Extension", lambda *fields: replace(original(*fields), recalls_sent=0))


@_bug("a leader extends a delegation whose copies it has forgotten", "the client still has them", "caches lag")
def lapsed_delegation_extended(patch: Patches) -> None:
    def tick(self: CacheLeader, now_ns: int) -> None:
        for delegation in self.copies.delegations.values():
            if now_ns >= delegation.expires_ns and delegation.keys and not delegation.is_ending:
                self.copies.acknowledge(delegation, delegation.recalls_sent, now_ns)
                for key in list(delegation.keys):
                    self.copies.drop(delegation, key)
                delegation.expires_ns = now_ns + self._duration_ms * NS_PER_MS
        original(self, now_ns)

    original = patch.set(CacheLeader, "tick", tick)


@_bug("a client keeps the copies of a lapsed delegation under the next", "the leader has forgotten them", "caches lag")
def lapsed_copies_revived(patch: Patches) -> None:
    def end(self: CacheProtocol, delegation: HeldDelegation, reason: str) -> None:
        if reason == "lapsed":
            self._last_id += 1
            self._by_id[self._last_id] = self._by_id.pop(delegation.id)
            delegation.id, delegation.extend_at = self._last_id, 0.0
        else:
            original(self, delegation, reason)

    original = patch.set(CacheProtocol, "_end", end)


@_bug("a write does not wait for the acknowledgement of its recall", "Redis' CLIENT TRACKING", "caches mixed")
def recall_not_awaited(patch: Patches) -> None:
    def recall(self: CachedKeyTable, namespace: int, keys: list[bytes], now_ns: int) -> None:
        original(self, namespace, keys, now_ns)
        for delegation in self.delegations.values():
            self.acknowledge(delegation, delegation.recalls_sent, now_ns)

    original = patch.set(CachedKeyTable, "recall", recall)


@_bug("a copy arrives after the messages that were sent next", "Redis' tracking on a second connection", "caches mixed")
def recall_overtakes_copy(patch: Patches) -> None:
    delayed: dict[CachingClient, list[Any]] = {}

    def flush(self: CachingClient) -> None:
        copies = [each for each in self._notices if isinstance(each[1], CopyNotice)]
        self._notices = [each for each in self._notices if each not in copies] + delayed.get(self, [])
        delayed[self] = copies
        original(self)

    original = patch.set(CachingClient, "flush", flush)


@_bug("a copy is read before the log is applied", "a write in the log has passed the gate", "caches mixed")
def copy_without_barrier(patch: Patches) -> None:
    original = patch.set(cache_leader, "_QueuedFetch", lambda *fields: replace(original(*fields), barrier=0))


@_bug("the slots of a waiting write get new copies", "the write would wait again", "caches silence")
def copy_while_write_waits(patch: Patches) -> None:
    patch.set(recall_gate.RecallGate, "expects_write_to", lambda self, slot: False)


@_bug("the end of a stream frees its copies", "the client may not have noticed", "caches reconnects")
def disconnect_frees_copies(patch: Patches) -> None:
    def tick(self: CacheLeader, now_ns: int) -> None:
        for delegation in list(self.copies.delegations.values()):
            if not delegation.client.is_connected:
                self.copies.remove(delegation, now_ns)
        original(self, now_ns)

    original = patch.set(CacheLeader, "tick", tick)


@_bug("a client keeps its copies when it opens a new stream", "`previous_token` frees them", "caches reconnects")
def copies_outlive_their_stream(patch: Patches) -> None:
    def end_all(self: CacheProtocol, reason: str) -> None:
        self._by_id, self._by_shard = {}, {}

    patch.set(CacheProtocol, "end_all", end_all)


@_bug("a new stream does not free the copies of the last one", "writers would wait for nobody", "caches reconnects")
def previous_token_ignored(patch: Patches) -> None:
    def connect(self: ClientCacheHub, send: Any, user: Any, *, token: bytes, previous_token: bytes) -> Any:
        return original(self, send, user, token=token, previous_token=b"")

    original = patch.set(ClientCacheHub, "connect", connect)


@_bug("a new leader writes to cached slots at once", "NFSv4's grace period", "caches failovers")
def no_grace_period(patch: Patches) -> None:
    patch.set(recall_gate.RecallGate, "_is_inherited", lambda self, namespace, key: False)


@_bug(
    "copies leave although the log does not have their slots", "the next leader knows nothing else", "caches failovers"
)
def cached_slots_not_logged(patch: Patches) -> None:
    patch.set(cached_slots, "encode_slots", lambda slots: b"")


@_bug("a leader logs only its own slots during its grace period", "it may be replaced too", "caches transfers")
def inherited_slots_cleared_early(patch: Patches) -> None:
    def propose(self: cached_slots.CachedSlots, slots: Any, delegation_ms: int, done: Any) -> None:
        inherited, self.inherited = self.inherited, set()
        original(self, slots, delegation_ms, done)
        self.inherited = inherited

    original = patch.set(cached_slots.CachedSlots, "propose", propose)


@_bug(
    "a leader transfer clears the slots of clients that have not responded",
    "they still have copies",
    "caches transfers",
)
def transfer_clears_all_slots(patch: Patches) -> None:
    def record_slots(self: CacheLeader, slots: set[Slot]) -> None:
        original(self, slots if self._start_transfer is None else set())

    original = patch.set(CacheLeader, "_record_slots", record_slots)


@_bug("a split closes a shard whose keys are cached", "its children know of no copies", "caches splits")
def split_without_recall(patch: Patches) -> None:
    patch.set(ClientCacheHub, "pause_caching", lambda self, replica: True)
    _recall_nothing_for(patch, CloseShard)


@_bug("a namespace is dropped while its keys are cached", "a drop changes every key", "caches mixed")
def namespace_dropped_without_recall(patch: Patches) -> None:
    _recall_nothing_for(patch, SetNamespaces)


@_bug("a new leader drops a namespace during its grace period", "a drop changes every key", "caches failovers")
def namespace_dropped_in_grace_period(patch: Patches) -> None:
    def must_wait(self: recall_gate.RecallGate, write: Any, now_ns: int) -> Any:
        write.awaits_grace &= not isinstance(write.request.operation, SetNamespaces)
        return original(self, write, now_ns)

    original = patch.set(recall_gate.RecallGate, "_must_wait", must_wait)


@_bug("cached keys are evicted", "an eviction is a write", "caches eviction")
def eviction_without_recall(patch: Patches) -> None:
    patch.set(Evictor, "_without_cached", lambda self, replica, namespace, victims: victims)
    _recall_nothing_for(patch, Evict)


@_bug("a change of a TTL recalls nothing", "the key may expire sooner", "caches expiry")
def touch_without_recall(patch: Patches) -> None:
    _recall_nothing_for(patch, Touch)


@_bug("a transaction recalls only the keys of its first branch", "conditions are judged later", "caches transactions")
def else_branch_without_recall(patch: Patches) -> None:
    def written_by(operation: Operation) -> Any:
        return original(replace(operation, otherwise=()) if isinstance(operation, Transaction) else operation)

    original = patch.set(recall_gate, "written_by", written_by)


def _alter_reads_for_copies(patch: Patches, alter: Callable[[StateMachine, Any], None]) -> None:
    """Calls `alter` with the state machine and the result whenever a leader has read a key for a copy."""

    def send_copy(self: CacheLeader, fetch: Any, now_ns: int) -> Any:
        def read(
            self: StateMachine,
            operation: Operation,
            slot: Slot,
            now_ms: int = 0,
            namespaces_epoch: int = ANY_EPOCH,
            nonblocking: bool = False,
        ) -> Any:
            result = plain_read(self, operation, slot, now_ms, namespaces_epoch, nonblocking)
            alter(self, result)
            return result

        meanwhile = Patches()
        plain_read = meanwhile.set(StateMachine, "read", read)
        try:
            return original(self, fetch, now_ns)
        finally:
            meanwhile.undo()

    original = patch.set(CacheLeader, "_send_copy", send_copy)


@_bug("leased keys get copies", "the end of a lease names no keys", "caches mixed")
def leased_key_copied(patch: Patches) -> None:
    def hide_lease(machine: StateMachine, result: Any) -> None:
        if getattr(result, "entry", None) is not None:
            result.entry = replace(result.entry, lease=0)

    _alter_reads_for_copies(patch, hide_lease)


@_bug("a key is cached as absent before its expiry is in the log", "the next leader may bring it back", "caches expiry")
def unlogged_expiry_copied(patch: Patches) -> None:
    def forget_the_expired_key(machine: StateMachine, result: Any) -> None:
        machine.table.clock.read_hid_expired_key = False

    _alter_reads_for_copies(patch, forget_the_expired_key)


@_bug("the margin of a TTL covers only the time after the read", "replicas count from the last entry", "late copies")
def ttl_margin_from_the_read(patch: Patches) -> None:
    original = patch.set(
        cache_leader, "copy_lifetime_ms", lambda entry, logged_ms: original(entry, entry.expiry_ms - entry.ttl_ms)
    )


@_bug("a copy lasts for all of its key's fixed TTL", "clocks run at different rates", "caches expiry")
def copy_without_ttl_margin(patch: Patches) -> None:
    def lifetime_ms(entry: KeyEntry, logged_ms: int) -> Any:
        return original(entry, logged_ms) if entry.sliding_ms else entry.ttl_ms

    original = patch.set(cache_leader, "copy_lifetime_ms", lifetime_ms)


@_bug("a copy lasts beyond the time at which a read must renew its sliding TTL", "a key in use expires", "caches mixed")
def copy_ignores_sliding_ttl(patch: Patches) -> None:
    patch.set(cache_leader, "RENEW_BELOW_PERCENT", 0)


@_bug("the shard time jumps after an outage without a grace period", "cached keys expire", "caches outages")
def outage_jump_without_grace(patch: Patches) -> None:
    def set_shard_time(self: ClockSync, replica: Replica, poll: ClockPoll, now_ns: int) -> None:
        ownership = replica.machine.ownership
        delegation_ms, ownership.delegation_ms = ownership.delegation_ms, 0
        original(self, replica, poll, now_ns)
        ownership.delegation_ms = delegation_ms
        self._caches.on_elected(replica, poll.began_ns)  # Writes keep their grace period.

    original = patch.set(ClockSync, "_set_shard_time", set_shard_time)


@_bug(
    "a leader that steps down leaves its copies in the node's totals",
    "the node would reach its limit",
    "caches transfers",
)
def cache_totals_leak(patch: Patches) -> None:
    def close(self: CachedKeyTable, now_ns: int) -> None:
        copies = self._totals.copies
        original(self, now_ns)
        self._totals.copies = copies

    original = patch.set(CachedKeyTable, "close", close)


# --- Idempotency keys -------------------------------------------------------------------------------------------------


@_bug("a write's idempotency key is stored, but never looked up", "a retry applies it again", "keyed failovers")
def idempotency_key_not_looked_up(patch: Patches) -> None:
    patch.set(IdempotencyTable, "stored_result", lambda self, token, now_ms: None)


@_bug("a full table drops its oldest idempotency keys", "deduplication by an LRU cache", "keyed failovers")
def full_table_forgets_keys(patch: Patches) -> None:
    def admit(self: IdempotencyTable, token: IdempotencyToken, now_ms: int) -> Any:
        while getattr(result := original(self, token, now_ms), "reason", "") == Overloaded.reason:
            self.write_segment(self.index.order[0], None)
        return result

    original = patch.set(IdempotencyTable, "admit", admit)


@_bug("a split copies no idempotency keys, and no checksum is compared", "a child applies a retry", "keyed splits")
def idempotency_keys_not_copied(patch: Patches) -> None:
    def add(self: SplitCopyBatch, record_key: bytes, record: bytes) -> None:
        if not record_key.startswith(layout.TABLE_IDEMPOTENCY):
            original(self, record_key, record)

    original = patch.set(SplitCopyBatch, "_add", add)
    _alter_command(patch, ImportRecords, lambda command, ownership, table: replace(command, checksum=None))


# --- Batching: caught by the tests in tests/shard/replica -------------------------------------------------------------


@_bug("a put joins a run whatever its sequence number is", "a retry is applied twice", "tests")
def run_ignores_stamps(patch: Patches) -> None:
    patch.set(node_writes, "_follows", lambda stamp, first, count: True)


@_bug("one read index serves all requests that a follower has in flight", "thesis §6.4", "tests")
def response_serves_later_rounds(patch: Patches) -> None:
    patch.set(ForwardedReads, "on_reply", lambda self, position: self.drop())


@_bug("a follower defers entries although a client waits for them", "a batch must not wait for a timer", "tests")
def readers_wait_for_a_batch(patch: Patches) -> None:
    patch.set(Replica, "note_reader", lambda self, now_ns: None)


@_bug("the limit of batches in flight follows the longest round trip", "TCP: bufferbloat", "tests")
def queueing_raises_the_limit(patch: Patches) -> None:
    def on_round_trip(self: InFlightLimit, *, began_ns: int, now_ns: int) -> None:
        self.batches = max(self.batches, self._batches_per_ms * (now_ns - began_ns) // 1_000_000)

    patch.set(InFlightLimit, "on_round_trip", on_round_trip)


# --- Saved turns and thread hops: caught by tests/shard/raft_groups/test_lone_write.py --------------------------------


@_bug("a leader takes no turn for a response that commits an entry", "a lost wake-up", "tests")
def response_takes_no_turn(patch: Patches) -> None:
    def on_messages(self: Engine, from_node: NodeId, messages: list[tuple[ShardId, Message]]) -> None:
        meanwhile = Patches()
        meanwhile.set(Raft, "has_ready", lambda self: False)
        try:
            original(self, from_node, messages)
        finally:
            meanwhile.undo()

    original = patch.set(Engine, "on_messages", on_messages)


@_bug("a request that is refused on arrival gets no turn for its reply", "a lost wake-up", "tests")
def refusal_takes_no_turn(patch: Patches) -> None:
    patch.set(PendingRequests, "flush_soon", lambda self: None)


@_bug("a follower syncs on the event loop while a read waits", "Redis: `appendfsync always` delays reads", "tests")
def inline_sync_beside_a_read(patch: Patches) -> None:
    patch.set(PendingRequests, "is_lone_forwarded_write", lambda self: len(self) == 1)


@_bug("a disk that has hung is synced on the event loop again", "a hung disk must not stop the heartbeats", "tests")
def inline_sync_after_a_hang(patch: Patches) -> None:
    patch.set(LogLatency, "hung_recently", lambda self: False)


# --- Disk space -------------------------------------------------------------------------------------------------------


@_bug("a replica continues to apply although its next checkpoint no longer fits", "release 0.5.0", "large calls")
def never_pauses_for_a_checkpoint(patch: Patches) -> None:
    def maybe_pause(self: CheckpointSpace, replica: Replica, *, can_checkpoint: bool) -> bool:
        return original(self, replica, can_checkpoint=False)

    original = patch.set(CheckpointSpace, "maybe_pause", maybe_pause)


@_bug("a partly stored entry is applied again from its start", "Raft §5.4.3: equal states", "interrupted entries")
def entry_progress_ignored(patch: Patches) -> None:
    def restore(self: EntryApplier, progress: EntryProgress) -> None:
        original(self, EntryProgress(0))

    original = patch.set(EntryApplier, "restore", restore)


# --- Damaged records --------------------------------------------------------------------------------------------------


@_bug("a record with a valid checksum counts as current, and splices fit any page", "release 0.4.0", "outdated pages")
def outdated_record_trusted(patch: Patches) -> None:
    patch.set(verified_records.VerifiedRecords, "get", lambda self, key, nonblocking=False: self.store.get(key))
    patch.set(verified_records.VerifiedRecords, "scan", lambda self, lo, hi: self.store.scan(lo, hi))
    patch.set(splices, "xxh32_digest", lambda old: bytes(4))


@_bug("a damaged record is replaced by whichever version a peer has", "read repair without versions", "flipped records")
def any_version_repairs(patch: Patches) -> None:
    def fetch(self: RecordRepair, attempt: Any, missing: MissingRecords, nodes: list[NodeId]) -> Any:
        found = yield from original(self, attempt, missing, nodes[1:])
        if found and attempt.replica.machine is not None:
            attempt.replica.machine.table.records.put(attempt.key, attempt.copies[attempt.key])
            attempt.replica.state.known_damage.records.pop(attempt.key, None)
        return False

    original = patch.set(RecordRepair, "_fetch", fetch)
    patch.set(MissingRecords, "accepts", lambda self, key, record: key == self.likely_key and is_sealed(key, record))


# --- The scrub: caught by tests/shard/repair/test_scrub.py ----------------------------------------------------------------------


@_bug("live records are verified only when a client reads them", "release 0.2.0", "tests")
def scrub_skips_records(patch: Patches) -> None:
    patch.set(Scrubber, "_check_live_records", lambda self, replica: iter(()))


@_bug("files are verified in the page cache, and not on the disk", "fsyncgate, 2018", "tests")
def scrub_reads_the_cache(patch: Patches) -> None:
    patch.set(SimulatedFile, "drop_cache", lambda self, end=0: None)
    patch.set(OsFile, "drop_cache", lambda self, end=0: None)
    patch.set(SimulatedFile, "pread_uncached", SimulatedFile.pread)
    patch.set(OsFile, "pread_uncached", OsFile.pread)


# --- Identity ---------------------------------------------------------------------------------------------------------


@_bug("a process on a copy of a node's data directory is taken for the node", "etcd #13509", "copied directory")
def copy_let_in(patch: Patches) -> None:
    patch.set(BootHistory, "has_reached", lambda self, seen: True)


@_bug(
    "whoever answers at a dead node's address gets its replicas",
    "addresses are hints; tests/controller/test_node_replacement.py",
    "tests",
)
def any_stranger_succeeds(patch: Patches) -> None:
    patch.set(node_replacement, "is_automatic_successor", lambda metadata, listed, found, realm: True)


@_bug(
    "a queued change begins whoever has died since",
    "a check holds only when it is made; tests/catalog/changes/test_job_steps.py",
    "tests",
)
def queue_ignores_the_dead(patch: Patches) -> None:
    patch.set(job_steps, "has_majority", lambda shard, live, without=None: True)


@_bug("a voter leaves before its successor has the data", "thesis §4.2.1; tests/controller/test_job_runner.py", "tests")
def empty_learner_takes_over(patch: Patches) -> None:
    patch.set(membership, "learner_lag", lambda raft, learner, lag_entries_max: "")
