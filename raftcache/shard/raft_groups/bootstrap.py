"""Creates the initial state of a new shard. Every founding member of the group derives it from the cluster metadata,
byte for byte the same.

The founding members are all replicas that `raftcache init` or a split lists for the shard. The state is at index 1 of
term 1, as if a first entry had been applied, and the group's log begins at index 2.
A member that joins later starts empty instead, and is sent a snapshot.
"""

from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial

from raftcache.catalog.metadata import METADATA_KEY, ClusterMetadata, ShardMetadata
from raftcache.catalog.shard_change import NewShard
from raftcache.config.settings import LimitsSection
from raftcache.errors import Corruption
from raftcache.model.ids import CATALOG_SHARD, Index, NodeId, ReplicaId, Slot, Term
from raftcache.raft.configuration import encode_configuration
from raftcache.raft.messages import Configuration, SnapshotMeta
from raftcache.shard.env import Env
from raftcache.statemachine.codec import encode_batch
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.limits import session_limits_of
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.operations import SYSTEM_NAMESPACE, Command, Put
from raftcache.statemachine.tables.meta import ShardPhase
from raftcache.storage.wal.wal import Wal

FIRST_INDEX = Index(1)
FIRST_TERM = Term(1)


def session_limits(limits: LimitsSection) -> dict[str, int]:
    """Returns the limits on sessions by name. A cluster never changes them, or its replicas would diverge."""
    return {
        "session_window": limits.session_window,
        "session_reply_bytes_max": limits.session_reply_bytes_max,
        "session_reply_bytes_total_max": limits.session_reply_bytes_total_max,
        "sessions_max": limits.sessions_max,
    }


def first_snapshot_meta(shard: ShardMetadata) -> SnapshotMeta:
    """Returns the snapshot metadata of a new shard's initial state: index 1, term 1, and its founding voters."""
    founders = sorted(placed.replica for placed in shard.replicas)
    return SnapshotMeta(FIRST_INDEX, FIRST_TERM, Configuration(voters=tuple(founders)))


def write_first_state(records: Records, metadata: ClusterMetadata, shard: ShardMetadata, limits: LimitsSection) -> None:
    """Writes the initial state of a new shard into `records`. That of the catalog includes the cluster metadata."""
    configuration = encode_configuration(first_snapshot_meta(shard).configuration)
    catalog = shard.shard == CATALOG_SHARD
    StateMachine.create(
        records,
        shard=shard.shard,
        ranges=shard.ranges,
        index=Index(0) if catalog else FIRST_INDEX,
        term=Term(0) if catalog else FIRST_TERM,
        configuration=configuration,
        limits=session_limits_of(metadata.session_limits),
        phase=ShardPhase.FILLING if isinstance(shard.change, NewShard) else ShardPhase.OPEN,
    )
    if catalog:
        machine = StateMachine(records, limits)
        put = Command(Put(METADATA_KEY, metadata.encode(), namespace=SYSTEM_NAMESPACE), Slot(-1))
        machine.apply(FIRST_INDEX, FIRST_TERM, encode_batch([put], proposed_ms=0))
        machine.flush()


def create_first_replicas(plan: ClusterMetadata, node: NodeId, wal: Wal, env: Env) -> Iterator[None]:
    """Creates this node's replicas of a new cluster, and yields after each. They are durable once the iterator is
    exhausted.

    Each replica takes a handful of fsyncs, so the caller should let the event loop run between steps. If it was
    interrupted, call it again from the start.
    """
    for shard in plan.shards.values():
        placed = shard.on_node(node)
        if placed is not None:
            create_first_replica(plan, shard, placed.replica, wal, env)
            yield
    wal.sync()


def create_first_replica(
    metadata: ClusterMetadata, shard: ShardMetadata, replica: ReplicaId, wal: Wal, env: Env
) -> None:
    """Creates one of the first replicas of a new shard, with the initial state. The replica exists once the caller has
    synced the WAL.

    A state from an earlier attempt is reused. If it is damaged, it is rewritten, which is safe because nobody has
    relied on it yet.
    """
    found = None
    # The store is closed in any case, because a failed attempt may be repeated in the same process.
    with closing(env.open_state(replica, shard.shard)) as state:
        with suppress(Corruption):
            found = state.open()
        if found is None:
            write = partial(write_first_state, metadata=metadata, shard=shard, limits=env.settings.limits)
            state.bootstrap(write)
    wal.create(replica, shard.shard, first_snapshot_meta(shard))
