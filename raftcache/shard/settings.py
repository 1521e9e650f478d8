"""The limits and intervals of the engine, each with the reason for its default. The server fills them from its
configuration.
"""

from dataclasses import dataclass

MS = 1_000_000
"""Nanoseconds in a millisecond."""
MIB = 1 << 20


@dataclass(slots=True, frozen=True)
class EngineSettings:
    """The limits and intervals by which a node runs its replicas. Times are in nanoseconds or ticks, and sizes in
    bytes.
    """

    tick_ns: int = 100 * MS
    """The length of one tick, the unit in which Raft and all periodic work count time."""
    election_timeout_ticks: int = 10
    heartbeat_ticks: int = 2
    """Ticks between two heartbeats of a leader. Five heartbeats make an election timeout; more would cost CPU time in
    every idle shard.
    """
    quiesce_after_ticks: int = 20
    """A Raft group that has been idle for this many ticks quiesces: its replicas get no more ticks. 0 means never. See
    `quiesce`.
    """
    entry_bytes_max: int = 1 << 20
    """The leader adds commands to a log entry until it has this many bytes. A single larger command gets an entry of
    its own.
    """
    entry_commands_max: int = 4096
    """The maximum number of commands in one log entry. Decoding such an entry takes about ten milliseconds."""
    apply_bytes_per_turn: int = 8 << 20
    """The work that all replicas together may spend on applying entries in one event-loop iteration, in the unit of
    `KeyTable.work_bytes`. It bounds what one iteration adds to the memtables, the watch history and the replies.
    """
    batches_in_flight_max: int = 2
    """The most log entries of client writes that one leader has proposed and not yet applied. One batch is made durable
    while the next fills, so no timer is needed. More batches in flight were measured to be slower, because each gets
    smaller.
    """
    read_rounds_in_flight_max: int = 1
    """The most read-index rounds that one leader has in flight. Reads that arrive during a round join the next one.
    With more rounds each carries fewer reads, which was measured to be slower at 64 and 256 outstanding reads.
    """
    in_flight_requests_max: int = 20_000
    """The most requests that may wait for a reply on this node. Further ones are refused with `Overloaded`."""
    in_flight_bytes_max: int = 256 << 20
    """The most bytes of requests that may wait for a reply on this node. Further ones are refused with `Overloaded`."""
    frame_bytes_max: int = 8 << 20
    """The maximum size of one frame between two nodes."""
    leader_timeout_ns: int = 5_000 * MS
    """How long a request waits on this node for its shard to have a leader, before it is refused. The default covers
    two election rounds and a restart.
    """
    memtable_bytes: int = 32 << 20
    """Memory for the memtables of all replicas, which hold recent writes until they are flushed to LMDB. The default
    holds some 100,000 records of 100 bytes.
    """
    watch_history_bytes: int = 16 << 20
    """Memory for the recent changes of all shards, from which watchers catch up. The default holds some 35,000
    overwrites of 100 bytes.
    """
    watch_cursors_max: int = 200_000
    """The maximum number of watch cursors on a node. A watcher of one key has one cursor, and any other has one for
    each shard, so this allows 10,000 prefixes over 16 shards."""
    log_bytes_per_checkpoint: int = 64 << 20
    """A replica takes a checkpoint after it has applied this many bytes of log. This bounds the replay at a restart: 64
    MiB of 130-byte commands are half a million commands, or some 5 s.
    """
    pinned_bytes_min: int = 32 << 20
    """A replica takes a checkpoint when its previous one keeps an eighth of the state's size from being reused, but
    not for less than this many bytes.
    """
    trailing_log_bytes: int = 16 << 20
    """Bytes of log that a replica keeps below its checkpoint, so that a follower that was away for a moment needs no
    snapshot.
    """
    log_bytes_max: int = 1 << 30
    """The limit on the log of all shards together. Beyond it, the replica that pins the oldest segment takes a
    checkpoint. See `checkpoints`.
    """
    scrub_bytes_per_second: int = 2 << 20
    """The lowest rate at which the node rereads its files to find damage. 0 turns the scrub off. See `scrub`."""
    scrub_pass_ns: int = 2 * 3_600_000 * MS
    """The time within which the scrub is to reread all data. Its rate rises with the amount of data to achieve that."""
    learner_lag_entries_max: int = 64
    """A learner that lags at most this many entries behind its leader counts as caught up, and may become a voter
    (Thesis §4.2.1).
    """
    snapshots_out_max: int = 2
    """The most snapshots that this node sends at a time. Reading and sending a snapshot slows requests down."""
    split_batch_bytes: int = 128 << 10
    """The cost (see `CopyTracker`) of the records that a split copies in one batch: some 120 small ones. Requests
    of all shards wait behind a batch, so a larger one raises their p99.
    """
    sync_inline_below_ns: int = 1_000_000
    """An fdatasync whose running mean is below this runs on the event loop. A hop to a thread costs 50 us, and 500 us
    beside a busy loop (measured); 1 ms is a hundredth of a tick.
    """
    committed_bytes_per_ready: int = 4 << 20
    append_bytes_max: int = 1 << 20
    inflight_messages_max: int = 256
    inflight_bytes_max: int = 8 << 20
    uncommitted_bytes_max: int = 64 << 20
    reads_pending_max: int = 1024
    push_commits: bool = False
    """Whether a leader sends a message just to announce a new commit index; see `RaftConfig.push_commits`. With 16 busy
    shards these were measured to be half of all messages.
    """
    disk_free_bytes_min: int = 256 << 20
    """With less free disk space than this, the node refuses writes and transfers its leaderships away. It still votes.
    See `space_guard`.
    """
    process_memory_bytes: int = 4 << 30
    """The memory that the process may use, including `memory_reserve_bytes`."""
    memory_reserve_bytes: int = 256 << 20
    """With less free memory than this, the node refuses writes and transfers its leaderships away. It still votes. See
    `space_guard`.
    """
    backlog_bytes_max: int = 128 << 20
    """The most bytes of entries, of all shards, that wait in memory for a full or slow disk. Beyond it followers drop
    appends. The default is what 16 leaders may have in flight.
    """
