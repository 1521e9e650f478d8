"""The node's limits and intervals, each with its derivation; the composition root fills them from the configuration."""

from dataclasses import dataclass

MS = 1_000_000
"""Nanoseconds in a millisecond."""
MIB = 1 << 20


@dataclass(slots=True, frozen=True)
class EngineSettings:
    """What the engine is bounded by. Times are nanoseconds, sizes bytes."""

    tick_ns: int = 100 * MS
    election_timeout_ticks: int = 10
    heartbeat_ticks: int = 2
    """Five heartbeats make an election timeout. More would cost CPU time in every idle shard."""
    quiesce_after_ticks: int = 20
    """A group that was idle for so long sleeps; 0: never. See `quiesce`."""
    entry_bytes_max: int = 1 << 20
    """A log entry takes commands until it has this many bytes; one larger command goes alone."""
    entry_commands_max: int = 4096
    """The maximum number of commands in one log entry. Decoding such an entry takes about ten milliseconds."""
    apply_bytes_per_turn: int = 8 << 20
    """The work of applying that all replicas together do in one turn; see `KeyTable.work_bytes`. It bounds what a turn adds to the
    memtables, the watch history and the replies."""
    batches_in_flight_max: int = 2
    """Per shard. One batch is made durable while the next fills, so that no timer is needed. Measured: more batches in flight
    are slower, because they get smaller."""
    read_rounds_in_flight_max: int = 1
    """Per shard. Reads that come during a round join the next one. Measured: with more rounds in flight each carries fewer
    reads, and reads at 64 and 256 outstanding are slower."""
    in_flight_requests_max: int = 20_000
    in_flight_bytes_max: int = 256 << 20
    frame_bytes_max: int = 8 << 20
    """Of a frame between nodes."""
    leader_timeout_ns: int = 5_000 * MS
    """How long a request waits here for a leader before it is refused: two election rounds and a restart's margin."""
    memtable_bytes: int = 32 << 20
    """Memory for recent records of all shards, before they are stored: some 100,000 of 100 bytes."""
    watch_history_bytes: int = 16 << 20
    """Memory for recent changes of all shards: some 35,000 overwrites of 100 bytes."""
    watch_cursors_max: int = 200_000
    """The maximum number of watch cursors on a node. A watcher of one key has one cursor, and any other has one for
    each shard, so this allows 10,000 prefixes over 16 shards."""
    log_bytes_per_checkpoint: int = 64 << 20
    """Bounds replay at restart: 64 MiB of 130-byte commands is about half a million, some 5 s."""
    trailing_log_bytes: int = 16 << 20
    """Kept below a checkpoint, so that a follower that was away for a moment needs no snapshot."""
    log_bytes_max: int = 1 << 30
    """Of all shards together. Beyond it the replica that holds the oldest segment takes a checkpoint. See `checkpoints`."""
    scrub_bytes_per_second: int = 2 << 20
    """0: no scrub. See `scrub`."""
    learner_lag_entries_max: int = 64
    """A learner this close to the leader's last entry counts as caught up (thesis §4.2.1: before it gets a vote)."""
    snapshots_out_max: int = 2
    """Per node: reading and sending a snapshot slows requests down."""
    sync_inline_below_ns: int = 1_000_000
    """An fdatasync whose running mean is below this runs on the event loop. A hop to a thread costs 50 us, and 500 us beside a
    busy loop (measured); 1 ms is a hundredth of a tick."""
    committed_bytes_per_ready: int = 4 << 20
    append_bytes_max: int = 1 << 20
    inflight_messages_max: int = 256
    inflight_bytes_max: int = 8 << 20
    uncommitted_bytes_max: int = 64 << 20
    reads_pending_max: int = 1024
    push_commits: bool = False
    """See `RaftConfig.push_commits`. Measured: with 16 busy shards these would be half of all messages."""
    disk_free_bytes_min: int = 256 << 20
    """Below it writes are refused and leaderships are handed over; votes go on. See `space_guard`."""
    memory_reserve_bytes: int = 256 << 20
    """The same of free memory."""
    backlog_bytes_max: int = 128 << 20
    """Entries of all shards that wait in memory for a disk that is full or slow: the windows of 16 leaders."""
