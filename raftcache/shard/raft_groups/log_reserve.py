"""What a node still does when its log is full: it votes, and writes the entries that a group cannot do without.

    a `Ready` of a full log ──► `now`: term and vote, and messages about them     overwrites the old ones, and is sent
                            └─► `later`: entries, and messages about the log      held back until there is room

The last half segment is kept for entries without clients' data: the first one of a term (a leader answers nobody before that is
committed), configurations, the directory, deletes. A log has no gaps, so entries that were held back before go with them, if
they fit.

A vote may be sent while older entries are not durable. They count in the comparison of logs as if they were (Raft §5.4.1), and
nobody was told that they had arrived, should a crash lose them.
"""

from collections.abc import Sequence
from dataclasses import replace

from raftcache.ids import CATALOG_SHARD, ReplicaId, ShardId
from raftcache.raft.messages import AppendReply, EntryKind, Message, Ready, RequestVote
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.codec import adds_data

ReplicaReady = tuple[Replica, Ready]
"""A replica and what it wants persisted."""

ENTRY_OVERHEAD_BYTES = 100
"""An upper bound of what an entry takes in the log besides its data."""


def needs_space(ready: Ready) -> bool:
    """Whether the `Ready` appends to the log."""
    return bool(ready.entries) or (ready.snapshot is not None and not ready.snapshot_keeps_log)


def split_ready(ready: Ready) -> tuple[Ready | None, Ready]:
    """The part that needs no room, if there is one, and the rest. The first has no number: the core waits for the rest."""
    speaks = [message for message in ready.messages_after_persist if _depends_on_log(message)]
    if ready.hard_state is None and len(speaks) == len(ready.messages_after_persist):
        return None, ready
    others = [message for message in ready.messages_after_persist if not _depends_on_log(message)]
    now = Ready(number=0, hard_state=ready.hard_state, messages_after_persist=others)
    return now, replace(ready, hard_state=None, messages_after_persist=speaks)


def drop_superseded_acks(held: Sequence[ReplicaReady]) -> list[ReplicaReady]:
    """Keeps only the newest promises of each replica, which include the older ones. So what is held does not grow."""
    kept: list[ReplicaReady] = []
    spoken: set[ReplicaId] = set()
    for replica, ready in reversed(held):
        if ready.must_sync or replica.replica_id not in spoken:
            kept.append((replica, ready))
        if not ready.must_sync:
            spoken.add(replica.replica_id)
    return kept[::-1]


def backlogged_replicas(waiting: Sequence[ReplicaReady], bytes_max: int) -> set[ReplicaId]:
    """If more than `bytes_max` of entries wait: the replicas that have more than their share of them."""
    sizes: dict[ReplicaId, int] = {}
    for replica, ready in waiting:
        for entry in ready.entries:
            sizes[replica.replica_id] = sizes.get(replica.replica_id, 0) + len(entry.data) + ENTRY_OVERHEAD_BYTES
    if sum(sizes.values()) <= bytes_max:
        return set()
    return {key for key, size in sizes.items() if size * len(sizes) > bytes_max}


def _depends_on_log(message: Message) -> bool:
    return isinstance(message, RequestVote) or (isinstance(message, AppendReply) and not message.rejected)


def allot_reserve(batch: Sequence[ReplicaReady], free_bytes: int) -> dict[ReplicaId, int]:
    """The replicas that may use the last `free_bytes`, each with the number of its last `Ready` that may."""
    wanted: dict[ReplicaId, tuple[int, int]] = {}
    sizes: dict[ReplicaId, int] = {}
    with_data: set[ReplicaId] = set()
    for replica, ready in batch:
        key = replica.replica_id
        size = sum([len(entry.data) + ENTRY_OVERHEAD_BYTES for entry in ready.entries])
        sizes[key] = sizes.get(key, 0) + (size or ENTRY_OVERHEAD_BYTES * needs_space(ready))
        if key not in with_data and _has_client_data(replica.shard, ready):
            with_data.add(key)
        # A candidate may be the only replica whose log is complete enough to win.
        asks = any(isinstance(message, RequestVote) for message in ready.messages_after_persist)
        if key not in with_data or asks or any(entry.kind is not EntryKind.COMMANDS for entry in ready.entries):
            wanted[key] = (ready.number, sizes[key])
    chosen: dict[ReplicaId, int] = {}
    for key, (number, size) in wanted.items():
        if size <= free_bytes:
            free_bytes -= size
            chosen[key] = number
    return chosen


def _has_client_data(shard: ShardId, ready: Ready) -> bool:
    """Whether it holds clients' data."""
    if ready.snapshot is not None and not ready.snapshot_keeps_log:
        return True
    return shard != CATALOG_SHARD and any(
        entry.kind is EntryKind.COMMANDS and adds_data(entry.data) for entry in ready.entries
    )
