"""Decides what a node still writes when its log is full: votes, and the entries that a Raft group cannot do without.

    a `Ready` ──► now:    term and vote, and the messages about them    they overwrite the old ones and need no space
              └─► later:  entries, and the messages about the log       held back until there is space

The last half segment of the log is the *reserve*. It is kept for entries without client data: the first entry of a term
(a leader serves nobody until that is committed), configurations, cluster metadata and deletes. A log has no gaps, so
earlier entries that were held back are written with them, if they fit.

A vote may be sent while older entries are not durable. They count in the comparison of logs as if they were (Raft
§5.4.1), and if a crash loses them, no leader was told that they had arrived.
"""

from collections.abc import Sequence
from dataclasses import replace

from raftcache.model.ids import CATALOG_SHARD, ReplicaId, ShardId
from raftcache.raft.messages import AppendEntriesReply, EntryKind, Message, RequestVote
from raftcache.raft.ready import Ready
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.codec import adds_data

ReplicaReady = tuple[Replica, Ready]
"""A replica, and a `Ready` of its Raft core that waits to be persisted."""

ENTRY_OVERHEAD_BYTES = 100
"""An upper bound on the bytes that an entry takes in the log besides its data."""


def needs_space(ready: Ready) -> bool:
    """Returns whether persisting `ready` appends to the log."""
    return bool(ready.entries) or (ready.snapshot is not None and not ready.snapshot_keeps_log)


def partition_ready(ready: Ready) -> tuple[Ready | None, Ready]:
    """Splits `ready` into `(now, rest)`. `now` can be persisted although the log is full, and is None if empty.

    `now` holds the term, the vote, and the messages that do not depend on the log. Its `number` is 0, so the Raft core
    counts `ready` as persisted only when `rest` is.
    """
    log_messages = [message for message in ready.messages_after_persist if _depends_on_log(message)]
    if ready.hard_state is None and len(log_messages) == len(ready.messages_after_persist):
        return None, ready
    others = [message for message in ready.messages_after_persist if not _depends_on_log(message)]
    now = Ready(number=0, hard_state=ready.hard_state, messages_after_persist=others)
    return now, replace(ready, hard_state=None, messages_after_persist=log_messages)


def drop_superseded_acks(held: Sequence[ReplicaReady]) -> list[ReplicaReady]:
    """Bounds the backlog `held`: of the `Ready`s that need no sync, it keeps only each replica's newest."""
    kept: list[ReplicaReady] = []
    has_newer_ack: set[ReplicaId] = set()
    for replica, ready in reversed(held):
        if ready.must_sync or replica.replica_id not in has_newer_ack:
            kept.append((replica, ready))
        if not ready.must_sync:
            has_newer_ack.add(replica.replica_id)
    return kept[::-1]


def backlogged_replicas(waiting: Sequence[ReplicaReady], bytes_max: int) -> set[ReplicaId]:
    """Returns the replicas that must accept no more entries until the disk catches up.

    If the `waiting` entries exceed `bytes_max` in total, these are the replicas with more than an equal share of
    `bytes_max`. Otherwise the set is empty.
    """
    sizes: dict[ReplicaId, int] = {}
    for replica, ready in waiting:
        for entry in ready.entries:
            sizes[replica.replica_id] = sizes.get(replica.replica_id, 0) + len(entry.data) + ENTRY_OVERHEAD_BYTES
    if sum(sizes.values()) <= bytes_max:
        return set()
    return {key for key, size in sizes.items() if size * len(sizes) > bytes_max}


def _depends_on_log(message: Message) -> bool:
    """Returns whether the message states how far its sender's log reaches, and so must wait until that is durable."""
    return isinstance(message, RequestVote) or (isinstance(message, AppendEntriesReply) and not message.rejected)


def allocate_reserve(batch: Sequence[ReplicaReady], free_bytes: int) -> dict[ReplicaId, int]:
    """Chooses the replicas that may write into the last `free_bytes` of a full log. Maps each of them to the number of
    the last `Ready` that it may write.

    A `Ready` qualifies in any of these cases:
    - neither it nor an earlier `Ready` of its replica has client data;
    - it has an entry that Raft itself needs;
    - it requests votes.
    """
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
    """Returns whether `ready` has a snapshot that replaces the log, or commands that add data outside the catalog."""
    if ready.snapshot is not None and not ready.snapshot_keeps_log:
        return True
    return shard != CATALOG_SHARD and any(
        entry.kind is EntryKind.COMMANDS and adds_data(entry.data) for entry in ready.entries
    )
