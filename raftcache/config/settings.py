"""Every setting of a node, with its default, its allowed range and its description.

Rules of this file:
- each section of the configuration file is a frozen dataclass. Its fields are declared with `_size`, `_count` and the
  like, which attach the range and the description. The loader, the sample file and the documentation read them there,
  so none of the three can differ from this file;
- the description of a limit says where its number comes from;
- settings belong to one node, and may differ between nodes during a rolling restart. So the state machine never reads a
  setting when it applies a command, or replicas would diverge. It uses fixed ceilings.

`load` reads the file and the environment; nothing here does.
"""

from dataclasses import dataclass, field
from enum import Enum

from raftcache.config.quantities import GIB, KIB, MIB, TIB

# --- Ceilings: constants of the format, equal in every node of this release ---------------------------------------

KEY_BYTES_CEILING = 506
"""The highest allowed `limits.key_bytes_max`: LMDB's limit of 511 bytes, less the prefix of a stored key."""

VALUE_BYTES_CEILING = 16 * MIB
"""The highest allowed `limits.value_bytes_max`. A value must fit into one frame and one log entry; larger data belongs
in an object store.
"""

TRANSACTION_OPERATIONS_CEILING = 1_024
TRANSACTION_BYTES_CEILING = 32 * MIB
"""The highest allowed `limits.transaction_bytes_max`, because a transaction must fit into one log entry."""
SESSION_REPLY_BYTES_CEILING = 32 * MIB
"""The highest allowed `limits.session_reply_bytes_max`, because a session and its saved responses are stored in one
record. All five ceilings copy constants of the state machine, which this layer cannot import; a test compares them.
"""

MEMORY_BYTES_MIN = 256 * MIB
"""The least memory with which a node runs. An idle node uses a quarter of it, and another quarter is its reserve."""

PROCESSES_MAX = 256
"""The maximum number of nodes on one host, which is the number of cores of the largest machines."""

AUTO = "auto"
"""The value of `node.processes` that means one node for each CPU core."""

FRAME_OVERHEAD_BYTES = 64 * KIB
"""The bytes that a frame between nodes may need beyond its payload, for headers, message fields and session stamps."""

OPERATION_OVERHEAD_BYTES = 1 * KIB
"""The bytes that one operation may need in a request beyond its key and value."""

# --- How a setting is declared ------------------------------------------------------------------------------------


class SettingType(Enum):
    """The type of a setting's value, which decides how it is parsed and printed."""

    TEXT = "text"
    ADDRESS = "address"
    SIZE = "size"
    DURATION_MS = "ms"
    DURATION_US = "us"
    COUNT = "count"
    COUNT_OR_AUTO = "count or auto"
    RATIO = "ratio"
    FLAG = "flag"
    CHOICE = "choice"


@dataclass(frozen=True, slots=True)
class Setting:
    """The type, description and allowed values of one setting. The range `lo` to `hi` includes both ends."""

    kind: SettingType
    description: str
    lo: float = 0
    hi: float = 0
    choices: tuple[str, ...] = ()


_KEY = "setting"


def _text(default: str, *, description: str) -> str:
    """Declares a dataclass field for a setting that is any text."""
    return field(default=default, metadata={_KEY: Setting(SettingType.TEXT, description)})


def _address(default: str, *, description: str) -> str:
    """Declares a dataclass field for a setting that is `host:port` or empty."""
    return field(default=default, metadata={_KEY: Setting(SettingType.ADDRESS, description)})


def _size(default: int, lo: int, hi: int, *, description: str) -> int:
    """Declares a dataclass field for a setting in bytes, from `lo` to `hi` inclusive."""
    return field(default=default, metadata={_KEY: Setting(SettingType.SIZE, description, lo, hi)})


def _duration_ms(default: int, lo: int, hi: int, *, description: str) -> int:
    """Declares a dataclass field for a setting in milliseconds, from `lo` to `hi` inclusive."""
    return field(default=default, metadata={_KEY: Setting(SettingType.DURATION_MS, description, lo, hi)})


def _duration_us(default: int, lo: int, hi: int, *, description: str) -> int:
    """Declares a dataclass field for a setting in microseconds, from `lo` to `hi` inclusive."""
    return field(default=default, metadata={_KEY: Setting(SettingType.DURATION_US, description, lo, hi)})


def _count(default: int, lo: int, hi: int, *, description: str) -> int:
    """Declares a dataclass field for an integer setting, from `lo` to `hi` inclusive."""
    return field(default=default, metadata={_KEY: Setting(SettingType.COUNT, description, lo, hi)})


def _count_or_auto(default: str, lo: int, hi: int, *, description: str) -> str:
    """Declares a dataclass field for a setting that is `auto`, or an integer from `lo` to `hi` inclusive, kept as
    text.
    """
    return field(default=default, metadata={_KEY: Setting(SettingType.COUNT_OR_AUTO, description, lo, hi)})


def _ratio(default: float, *, description: str) -> float:
    """Declares a dataclass field for a setting from 0.0 to 1.0."""
    return field(default=default, metadata={_KEY: Setting(SettingType.RATIO, description, 0.0, 1.0)})


def _flag(default: bool, *, description: str) -> bool:
    """Declares a dataclass field for a setting that is true or false."""
    return field(default=default, metadata={_KEY: Setting(SettingType.FLAG, description)})


def _choice(default: str, *choices: str, description: str) -> str:
    """Declares a dataclass field for a setting that is one of `choices`."""
    assert default in choices, (default, choices)
    return field(
        default=default,
        metadata={_KEY: Setting(SettingType.CHOICE, description, choices=choices)},
    )


# --- The sections, in the order of the file -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class NodeSection:
    """The node's name, data directory and failure domains. Its id is generated at the first start, and is no
    setting.
    """

    name: str = _text("", description="Shown in lists and logs. Empty: the host's name.")
    data_dir: str = _text(
        "raftcache-data",
        description="Everything the node keeps on disk; on a local file system.\n"
        "Relative paths start at the working directory. Under systemd and in the container image the default is\n"
        "$STATE_DIRECTORY, which is /var/lib/raftcache.",
    )
    processes: str = _count_or_auto(
        "1",
        1,
        PROCESSES_MAX,
        description="Nodes that this host runs, each in a process of its own. They share data_dir and limits.memory_bytes_max. `auto`: one\n"
        "for each core that the host or container may use. Their `host` is `name`, unless it is set.",
    )
    zone: str = _text(
        "", description="A shard's replicas are spread over zones. Empty: as `raftcache node label` says."
    )
    rack: str = _text(
        "", description="Within a zone they are spread over racks. Empty: as `raftcache node label` says."
    )
    host: str = _text(
        "",
        description="Two replicas of a shard never share a host. Empty: as `raftcache node label` says; else the node is a host of its own.",
    )
    realm: str = _text(
        "",
        description="Nodes and clients talk only to nodes of their own realm. Set it on every copy of a cluster that runs elsewhere\n"
        "(staging), before its first start, so that the copy never joins the original.",
    )


@dataclass(frozen=True, slots=True)
class ListenSection:
    """The addresses on which the node listens, and those that it advertises to others."""

    client: str = _address("127.0.0.1:7400", description="gRPC, for clients. Port 0 takes any free port.")
    peer: str = _address("127.0.0.1:7401", description="The other nodes.")
    admin: str = _address(
        "127.0.0.1:7402",
        description="Plain HTTP, read only: /metrics /livez /readyz /version, and the console. Shows no values.",
    )
    redis: str = _address("", description="Redis' protocol, spoken as one server that has all keys. Empty: off.")
    redis_cluster: str = _address("", description="Redis' protocol, spoken as a node of a Redis Cluster. Empty: off.")
    advertise_client: str = _address(
        "",
        description="What clients should dial. Empty: the same as `client`; needed where that is a wildcard (0.0.0.0).",
    )
    advertise_peer: str = _address("", description="What the other nodes should dial. Empty: the same as `peer`.")
    advertise_admin: str = _address("", description="What operators' tools should dial. Empty: the same as `admin`.")
    advertise_redis_cluster: str = _address(
        "", description="What Redis Cluster clients should dial. Empty: the same as `redis_cluster`."
    )
    port_step: int = _count(
        10, 1, 10_000, description="With node.processes, the own ports of node n are the ports above plus n times this."
    )

    @property
    def advertised_client(self) -> str:
        """The address that clients are told to dial."""
        return self.advertise_client or self.client

    @property
    def advertised_admin(self) -> str:
        """The address that operators' tools are told to dial."""
        return self.advertise_admin or self.admin


@dataclass(frozen=True, slots=True)
class TlsSection:
    """The TLS certificates, as paths of PEM files. Without them a node listens on loopback addresses only."""

    client_cert: str = _text("", description="The client port's certificate chain.")
    client_key: str = _text("", description="Its private key.")
    client_ca: str = _text(
        "", description="Authorities whose certificates clients must show. Empty: clients need none."
    )
    peer_cert: str = _text("", description="The peer port's certificate chain, used both to listen and to dial.")
    peer_key: str = _text("", description="Its private key.")
    peer_ca: str = _text(
        "", description="Authorities of the other nodes' certificates; the peer port is always mutual TLS."
    )
    insecure: bool = _flag(
        False,
        description="Listen on other than loopback addresses without TLS. Whoever reaches the ports then owns the data.",
    )


@dataclass(frozen=True, slots=True)
class StorageSection:
    """The settings of the write-ahead log, the stored state, and their disk."""

    segment_bytes: int = _size(
        32 * MIB,
        1 * MIB,
        1 * GIB,
        description="Size of one log segment, filled with zeros before use (etcd: 64 MB, preallocated). Smaller ones free disk\n"
        "sooner, larger ones roll more rarely.",
    )
    log_bytes_per_checkpoint: int = _size(
        64 * MIB,
        64 * KIB,
        64 * GIB,
        description="A shard writes a checkpoint after this much log. It bounds what a restart replays: 64 MiB hold about half a million\n"
        "commands of 130 bytes, some 5 s. With states of gigabytes checkpoints are rarer, so that they take at most a third of a\n"
        "node's time; the log may then grow to log_bytes_max. With many shards they are more frequent: each shard has its share\n"
        "of half of log_bytes_max.",
    )
    scrub_bytes_per_second: int = _size(
        2 * MIB,
        0,
        GIB,
        description="How fast the node rereads its records, checkpoints and log to find damage; 0 turns that off.\n"
        "A record counts as 1.5 KiB at least, and a pass as 64 MiB.",
    )
    trailing_log_bytes: int = _size(
        16 * MIB,
        0,
        64 * GIB,
        description="Log kept below a checkpoint, so that a follower which was away for a moment needs no snapshot\n"
        "(etcd: 5,000 entries). With many shards each keeps its share of a quarter of log_bytes_max.",
    )
    log_bytes_max: int = _size(
        1 * GIB,
        4 * MIB,
        1 * TIB,
        description="Log of all shards together. Beyond it the shard with the oldest segment drops the log below its checkpoint; if that\n"
        "is not enough, it writes a new checkpoint. While a replica catches up the log may grow to eight times this, as long as\n"
        "twice disk_free_bytes_min is free.",
    )
    map_bytes: int = _size(
        16 * GIB,
        16 * MIB,
        16 * TIB,
        description="Maximum size of one shard's live state (LMDB's map). It reserves addresses, not disk, and cannot grow while in use,\n"
        "so it is large from the start. At 90 % the shard refuses writes and goes on with reads and deletes; the last 10 % is for\n"
        "writes in flight.",
    )
    watch_history_bytes: int = _size(
        16 * MIB,
        64 * KIB,
        64 * GIB,
        description="Memory for the recent changes of all shards, from which watchers resume. A change takes its key, its old and its new "
        "value, and 270 bytes. A watcher that is further behind gets COMPACTED.",
    )
    memtable_bytes: int = _size(
        32 * MIB,
        64 * KIB,
        64 * GIB,
        description="Memory for recent writes of all shards together. They reach LMDB in the order of their keys, which takes a quarter\n"
        "of the CPU time; more memory helps while the keys that are written often fit into it. A restart does not depend on it:\n"
        "the log has all of them. At most a quarter of the node's memory.",
    )
    sync_inline_below_us: int = _duration_us(
        1_000,
        0,
        100_000,
        description="An fdatasync that takes less than this on average runs on the event loop, because a thread adds 50 us on an idle\n"
        "node and 500 us on a busy one. While a checkpoint is written, or other requests wait, it runs in a thread in any case.\n"
        "0: always in a thread.",
    )
    disk_free_bytes_min: int = _size(
        256 * MIB,
        0,
        1 * TIB,
        description="With less free space the node refuses writes, hands its leaderships over and keeps voting. Room for several\n"
        "segments, so that the log never meets a full disk.",
    )


@dataclass(frozen=True, slots=True)
class RaftSection:
    """The timing and the limits of Raft. The timing must be the same on all nodes."""

    tick_ms: int = _duration_ms(100, 5, 1_000, description="Length of a tick, the unit of the two settings below.")
    heartbeat_ticks: int = _count(
        2,
        1,
        10,
        description="A leader's heartbeat interval. At 200 ms 64 idle shards take two thirds of the CPU time that they take at 100 ms\n"
        "(etcd's interval). Five heartbeats must be lost before an election begins.",
    )
    sleep_after_ticks: int = _count(
        20,
        0,
        36_000,
        description="A shard that was idle for so long sleeps: one message between two nodes replaces the heartbeats of all such shards.\n"
        "A request wakes it at once, and failover takes no longer. 0: replicas on this node never sleep.",
    )
    election_timeout_ticks: int = _count(
        10,
        5,
        100,
        description="T: a follower that hears no leader for T to 2T-1 ticks starts an election (etcd: 1 s). At least five heartbeats,\n"
        "so that one lost message starts none. However short T is, no node votes within 500 ms of hearing a leader.",
    )
    entry_bytes_max: int = _size(
        1 * MIB,
        4 * KIB,
        64 * MIB,
        description="A log entry takes commands until it has this many bytes; one larger command goes alone.",
    )
    entry_commands_max: int = _count(
        4_096, 1, 65_536, description="... or this many commands: bounds one apply to some tens of milliseconds."
    )
    batches_in_flight_max: int = _count(
        2,
        1,
        64,
        description="Log entries of one shard that are being written. The next entry fills while the last one is synced, so batches grow\n"
        "with the load. More in flight is slower: the entries get smaller.",
    )
    append_bytes_max: int = _size(
        1 * MIB, 4 * KIB, 64 * MIB, description="Entries in one append message, at least one entry (etcd: 1 MiB)."
    )
    inflight_messages_max: int = _count(
        256, 1, 65_536, description="Append messages on their way to one follower (etcd: 512; TiKV: 256)."
    )
    inflight_bytes_max: int = _size(
        8 * MIB,
        64 * KIB,
        1 * GIB,
        description="... and their bytes: a gigabit link at 50 ms round trip holds 6 MiB.",
    )
    uncommitted_bytes_max: int = _size(
        64 * MIB,
        1 * MIB,
        4 * GIB,
        description="A leader that cannot commit refuses proposals beyond this; CockroachDB's is twice its 16 MiB log limit,\n"
        "this is one checkpoint's worth of log.",
    )
    committed_bytes_max_per_ready: int = _size(
        4 * MIB,
        64 * KIB,
        256 * MIB,
        description="Applied at one go. At about 100 MiB/s of applying this holds the event loop for at most 40 ms.",
    )
    reads_pending_max: int = _count(
        1_024,
        1,
        65_536,
        description="Rounds of linearizable reads of one shard that wait; one round carries many reads.",
    )
    learner_lag_entries_max: int = _count(
        64,
        1,
        1_000_000,
        description="A learner this close to its leader has caught up and may be made a voter (thesis section 4.2.1).",
    )
    snapshots_out_max: int = _count(
        2, 1, 64, description="Snapshots that the node sends at once. Each slows other traffic."
    )
    snapshot_bytes_per_second: int = _size(
        256 * MIB,
        0,
        1 * TIB,
        description="Pace of each snapshot: two of them take less than half of 10 Gbit/s. A slower network or disk sets its own pace; lower\n"
        "this there if clients should keep more of it. 0: no limit.",
    )


@dataclass(frozen=True, slots=True)
class LimitsSection:
    """The limits on requests and on the node's load. A request beyond a limit gets an error that names the limit."""

    key_bytes_max: int = _size(
        400,
        1,
        KEY_BYTES_CEILING,
        description="Longest key. The engine's own limit is 511 bytes, of which the record format takes some; 400 leaves room for\n"
        "what later formats add.",
    )
    value_bytes_max: int = _size(
        1 * MIB, 1, VALUE_BYTES_CEILING, description="Largest value (memcached: 1 MiB; etcd: 1.5 MiB per request)."
    )
    batch_operations_max: int = _count(
        1_000,
        1,
        100_000,
        description="Operations in one batch: about 10 ms of work for one shard, measured at 7.5 us each.",
    )
    batch_bytes_max: int = _size(
        4 * MIB,
        4 * KIB,
        32 * MIB,
        description="Bytes of one request, be it a single put, a batch or a transaction (gRPC's default for received messages).",
    )
    batch_reply_bytes_max: int = _size(
        32 * MIB,
        1 * MIB,
        1 * GIB,
        description="Values in the reply to one batch or transaction. Reads beyond it are refused and can be repeated; a write is done, and what it would\n"
        "have returned is reported as unknown. It bounds the memory that one caller can take.",
    )
    transaction_operations_max: int = _count(
        128,
        1,
        TRANSACTION_OPERATIONS_CEILING,
        description="Per branch of a transaction, and for its conditions (etcd: 128).",
    )
    transaction_bytes_max: int = _size(
        4 * MIB,
        4 * KIB,
        TRANSACTION_BYTES_CEILING,
        description="Keys and values of one transaction, both branches and the conditions together.",
    )
    scan_entries_max: int = _count(
        4_096,
        1,
        1 << 20,
        description="Records in one page of a scan. At about 1.2 us each a page holds the event loop for 5 ms.",
    )
    scan_bytes_max: int = _size(
        4 * MIB,
        4 * KIB,
        64 * MIB,
        description="... and the bytes of their keys and values; a page has at least one record.",
    )
    frame_bytes_max: int = _size(
        8 * MIB,
        128 * KIB,
        128 * MIB,
        description="One frame between nodes. Holds a full append message, a request of batch_bytes_max, and headers.",
    )
    in_flight_requests_max: int = _count(
        20_000,
        1,
        1_000_000,
        description="Operations in flight: about 80 connections with 256 each. The plain puts of a batch count as one for each shard. The\n"
        "same limit holds for calls and open streams of all client ports together.",
    )
    in_flight_bytes_max: int = _size(
        256 * MIB,
        1 * MIB,
        64 * GIB,
        description="... and their bytes: four times raft.uncommitted_bytes_max. The same limit holds for requests that have arrived in\n"
        "part and answers that clients do not read, of all connections; beyond it the one that holds most is closed.",
    )
    memory_bytes_max: int = _size(
        0,
        0,
        16 * TIB,
        description="Memory of the node, without the page cache; at least 256 MiB. The limit of its cgroup and the size of the machine hold\n"
        "too; 0: only those. Below 4 GiB the defaults of buffers shrink to fit. Near the limit the node refuses writes and hands\n"
        "its leaderships over. With node.processes it is divided among the nodes.",
    )
    patience_ms: int = _duration_ms(
        5_000,
        10,
        600_000,
        description="How long a request waits for its shard to have a leader, or until its own deadline if that is earlier. Enough for\n"
        "two elections.",
    )
    connections_max: int = _count(
        10_000,
        1,
        1_000_000,
        description="Client connections of all ports (Redis: 10,000). They get at least half of the files that the process may open\n"
        "(LimitNOFILE); the rest is for the log, the states, probes and other nodes.",
    )
    sessions_max: int = _count(
        10_000,
        1,
        1 << 24,
        description="Client sessions of one shard, of about 1 KiB each. Beyond it idle sessions are closed. This and the other limits of\n"
        "sessions are stored in a shard when it is created: a change applies to later shards.",
    )
    session_window: int = _count(
        1_024,
        1,
        65_536,
        description="Sequence numbers from the first unacknowledged one that a session may have in flight.",
    )
    session_reply_bytes_max: int = _size(
        1 * MIB,
        1,
        SESSION_REPLY_BYTES_CEILING,
        description="Replies kept for one session's retries; beyond, its new commands are refused.",
    )
    session_reply_bytes_total_max: int = _size(
        32 * MIB,
        1,
        4 * GIB,
        description="Replies kept for all sessions of a shard; beyond, those that keep the most go first.",
    )


@dataclass(frozen=True, slots=True)
class GrpcSection:
    """The settings of the gRPC server on the client port."""

    server: str = _choice(
        "http2",
        "http2",
        "grpcio",
        description="Which implementation serves gRPC: `http2` is built in, and `grpcio` is gRPC's own library, which takes 30 to 40 "
        "times as much CPU time per call.",
    )
    connection_age_max_ms: int = _duration_ms(
        0,
        0,
        7 * 24 * 3_600_000,
        description="A client connection of this age is closed gracefully, so that clients spread over the nodes again. 0 means never. "
        "The `grpcio` server ignores it.",
    )


@dataclass(frozen=True, slots=True)
class RedisSection:
    """The settings of the Redis protocol, on the ports `listen.redis` and `listen.redis_cluster`."""

    deadline_ms: int = _duration_ms(
        4_000,
        100,
        600_000,
        description="How long a command is retried before it is answered with TRYAGAIN (no effect) or UNCERTAIN. Keep it above the\n"
        "time of an election, and below the clients' socket timeout: a client that times out may send a write twice.",
    )
    database_bytes_max: int = _size(
        GIB,
        0,
        16 * TIB,
        description="A database that this node creates evicts its least recently used keys beyond this size; 0: no limit, no eviction.\n"
        "`raftcache namespace set redis-0` changes a database that exists.",
    )
    keyspace_events: str = _text(
        "AKE",
        description="Redis' notify-keyspace-events. K, E: on keyspace, keyevent channels; $ set, g del, x expired, e evicted, A all four.\n"
        "Events cost nothing while nobody subscribes to them.",
    )
    strict_multi: bool = _flag(
        False,
        description="Refuse a MULTI whose keys lie in several slots. Otherwise it runs, and is atomic in each slot.",
    )
    script_cpu_ms: int = _duration_ms(
        250,
        20,
        500,
        description="CPU time after which a Lua script is stopped, without effect. The node's other scripts wait meanwhile.",
    )
    script_memory_bytes: int = _size(
        64 << 20, 16 << 20, 1 << 30, description="Memory of the Lua interpreter, uncollected garbage included."
    )
    strict_order: bool = _flag(
        False,
        description="Run the commands of a connection one after the other, at a round trip each. Otherwise a pipeline keeps its order\n"
        "within each slot, and different slots run side by side.",
    )


@dataclass(frozen=True, slots=True)
class TelemetrySection:
    """The settings of metrics and traces."""

    tracing: str = _choice(
        "off",
        "off",
        "otlp",
        "console",
        description="Where spans go. `otlp` needs the package's extra of the same name.",
    )
    trace_sample_ratio: float = _ratio(
        0.01, description="Share of requests that are traced, unless their caller decided."
    )
    otlp_endpoint: str = _text("http://127.0.0.1:4317", description="The OpenTelemetry collector, gRPC.")
    shard_metrics_max: int = _count(
        256,
        0,
        100_000,
        description="A node with more shards than this reports no metrics per shard, only their sums: 12 series each add up.",
    )


@dataclass(frozen=True, slots=True)
class ConsoleSection:
    """The web console and its JSON API at `listen.admin`. Anybody who can reach that port can read them."""

    enabled: bool = _flag(
        True, description="Serve the console here. Consoles of other nodes show this node in any case."
    )
    hosts: str = _text(
        "",
        description="Further DNS names under which people open the console, separated by commas. IP addresses, localhost, the host's\n"
        "name and the advertised names always work. Other names are refused, against DNS rebinding.",
    )
    key_names: str = _choice(
        "auto",
        "auto",
        "never",
        "local",
        "always",
        description="Who sees the names of the cluster's hot keys here. `local`: callers on this machine, SSH tunnels included.\n"
        "`auto` is `never` if the client port has TLS, and else `local`.",
    )


@dataclass(frozen=True, slots=True)
class LogSection:
    """The level and format of the log messages that the node writes to standard error."""

    level: str = _choice(
        "info", "debug", "info", "warning", "error", description="The least severe events that are written."
    )
    format: str = _choice(
        "auto",
        "auto",
        "json",
        "console",
        description="`auto` is `console` on a terminal and `json` (one object a line) elsewhere.",
    )


@dataclass(frozen=True, slots=True)
class Config:
    """All settings of one node. Field names are the section names."""

    node: NodeSection = field(default_factory=NodeSection)
    listen: ListenSection = field(default_factory=ListenSection)
    tls: TlsSection = field(default_factory=TlsSection)
    storage: StorageSection = field(default_factory=StorageSection)
    raft: RaftSection = field(default_factory=RaftSection)
    limits: LimitsSection = field(default_factory=LimitsSection)
    grpc: GrpcSection = field(default_factory=GrpcSection)
    redis: RedisSection = field(default_factory=RedisSection)
    telemetry: TelemetrySection = field(default_factory=TelemetrySection)
    console: ConsoleSection = field(default_factory=ConsoleSection)
    log: LogSection = field(default_factory=LogSection)
