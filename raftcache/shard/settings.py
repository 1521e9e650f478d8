"""The settings of the engine."""

from dataclasses import dataclass, field

from raftcache.config.settings import LimitsSection, RaftSection, StorageSection

MIB = 1 << 20


@dataclass(slots=True, frozen=True)
class EngineSettings:
    """The settings with which a node runs its replicas: sections of the configuration, and limits that users cannot
    configure. The server derives some of these limits from its memory, and only tests vary the others.
    """

    raft: RaftSection = field(default_factory=RaftSection)
    storage: StorageSection = field(default_factory=StorageSection)
    limits: LimitsSection = field(default_factory=LimitsSection)
    apply_bytes_per_turn: int = 8 << 20
    """The budget of all replicas for applying entries in one event-loop iteration, in bytes read or written
    (`KeyTable.work_bytes`). It bounds what one iteration adds to the memtables, the watch history and the replies.
    """
    read_rounds_in_flight_max: int = 1
    """The most read-index rounds that a replica has in flight while round trips are short; see `InFlightLimit`.
    With more rounds each carries fewer reads, which was measured to be slower at 64 and 256 outstanding reads.
    """
    watch_cursors_max: int = 200_000
    """The most watch cursors on a node. A watch of one key needs one cursor, and a wider watch needs one per shard. So
    this allows 10,000 prefix watches over 16 shards.
    """
    retained_bytes_min: int = 32 << 20
    """The lower bound on the retained bytes that trigger a new checkpoint. Retained bytes are pages that only the
    previous checkpoint still needs. The trigger is this value or an eighth of the state's size, whichever is larger.
    """
    split_batch_bytes: int = 128 << 10
    """The size of one batch of a split copy, counting a fixed overhead per record: about 120 small records. A batch
    delays the requests of all shards on its node, so a larger one raises their p99.
    """
    push_commits: bool = False
    """Whether a leader sends a message just to announce a new commit index; see `RaftConfig.push_commits`. With 16 busy
    shards these were measured to be half of all messages.
    """
    memory_reserve_bytes: int = 256 << 20
    """With less free memory, the node refuses writes and sheds its leaderships, but still votes (`space_guard`)."""
    eviction_bytes_max: int = 512 << 20
    """The memory for the eviction policies of all replicas. Namespaces whose orders do not fit are evicted by sampling."""
    backlog_bytes_max: int = 128 << 20
    """The most bytes of entries, of all shards, that wait in memory for a full or slow disk. Beyond it followers drop
    appends. The default is what 16 leaders may have in flight.
    """
