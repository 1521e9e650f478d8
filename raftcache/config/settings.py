"""Every setting of a node, with its default, its allowed range and its description.

Rules of this file:
- each section of the configuration file is a frozen dataclass. A field's metadata has its range and its description.
  The loader, the sample file and the documentation read them there, so none of the three can differ from this file;
- a setting with a description is *public*. One with a docstring instead is *internal*: tests and benchmarks may set
  it, but it is named only to somebody who has set one. A value that nothing varies is a constant of the module that uses it;
- components take whole sections, and declare no default again. This module is compiled, because every request reads it;
- the description of a limit says where its number comes from;
- settings belong to one node, and may differ between nodes during a rolling restart. So the state machine never reads a
  setting when it applies a command, or replicas would diverge. It uses fixed ceilings.

`load` reads the file and the environment; nothing here does.
"""

from dataclasses import Field, dataclass, field
from enum import Enum

from raftcache.config.quantities import GIB, KIB, MIB, TIB

# --- Ceilings: constants of the format, equal in every node of this release ---------------------------------------

KEY_BYTES_CEILING = 64 * KIB
"""The highest allowed `limits.key_bytes_max`, which is the longest key that can be stored. Finding its slot and its
record takes half a millisecond.
"""

VALUE_BYTES_CEILING = 16 * MIB
"""The highest allowed `limits.value_bytes_max`. A value must fit into one frame and one log entry; larger data belongs
in an object store.
"""

REQUEST_BYTES_DEFAULT = VALUE_BYTES_CEILING + MIB
"""The default limit of a request and of a transaction, which have room for the largest value beside small ones."""

TRANSACTION_OPERATIONS_CEILING = 1_024
TRANSACTION_BYTES_CEILING = 32 * MIB
"""The most bytes of a transaction that a replica applies. It must fit into one log entry."""
SESSION_REPLY_BYTES_CEILING = 32 * MIB
"""The highest allowed `limits.session_reply_bytes_max`, because a session and its saved responses are stored in one
record. The last response may exceed it.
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

REDIS_PORTS = ("redis", "redis_cluster", "redis_sentinel")
PORTS = ("client", "peer", "admin", *REDIS_PORTS)
"""The ports of a node, by the names of their addresses in `[listen]`."""
CLIENT_PORTS = ("client", "admin", *REDIS_PORTS)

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
    PER_PORT = "per port"


@dataclass(frozen=True, slots=True)
class Setting:
    """The type, description and allowed values of one setting. The range `lo` to `hi` includes both ends."""

    kind: SettingType
    description: str
    """The explanation of the setting for operators. It is empty for an internal setting."""
    lo: int = 0
    hi: int = 0
    choices: tuple[str, ...] = ()
    ports: tuple[str, ...] = ()
    """The ports to which a per-port setting may give values of their own."""


_KEY = "setting"


def setting_of(item: "Field[object]") -> Setting:
    """Returns the declaration of the setting that is the field `item` of a section."""
    setting = item.metadata[_KEY]
    assert isinstance(setting, Setting), item.name
    return setting


def _text(*, description: str = "") -> dict[str, Setting]:
    """Describes a setting that is any text."""
    return {_KEY: Setting(SettingType.TEXT, description)}


def _address(*, description: str = "") -> dict[str, Setting]:
    """Describes a setting that is `host:port` or empty."""
    return {_KEY: Setting(SettingType.ADDRESS, description)}


def _size(lo: int, hi: int, *, description: str = "") -> dict[str, Setting]:
    """Describes a setting in bytes, from `lo` to `hi` inclusive."""
    return {_KEY: Setting(SettingType.SIZE, description, lo, hi)}


def _duration_ms(lo: int, hi: int, *, description: str = "") -> dict[str, Setting]:
    """Describes a setting in milliseconds, from `lo` to `hi` inclusive."""
    return {_KEY: Setting(SettingType.DURATION_MS, description, lo, hi)}


def _duration_us(lo: int, hi: int, *, description: str = "") -> dict[str, Setting]:
    """Describes a setting in microseconds, from `lo` to `hi` inclusive."""
    return {_KEY: Setting(SettingType.DURATION_US, description, lo, hi)}


def _count(lo: int, hi: int, *, description: str = "") -> dict[str, Setting]:
    """Describes an integer setting, from `lo` to `hi` inclusive."""
    return {_KEY: Setting(SettingType.COUNT, description, lo, hi)}


def _count_or_auto(lo: int, hi: int, *, description: str = "") -> dict[str, Setting]:
    """Describes a setting that is `auto`, or an integer from `lo` to `hi` inclusive, kept as text."""
    return {_KEY: Setting(SettingType.COUNT_OR_AUTO, description, lo, hi)}


def _ratio(*, description: str = "") -> dict[str, Setting]:
    """Describes a setting from 0.0 to 1.0."""
    return {_KEY: Setting(SettingType.RATIO, description, 0, 1)}


def _flag(*, description: str = "") -> dict[str, Setting]:
    """Describes a setting that is true or false."""
    return {_KEY: Setting(SettingType.FLAG, description)}


def _choice(*choices: str, description: str = "") -> dict[str, Setting]:
    """Describes a setting that is one of `choices`."""
    return {_KEY: Setting(SettingType.CHOICE, description, choices=choices)}


def _per_port(ports: tuple[str, ...], *choices: str, description: str = "") -> dict[str, Setting]:
    """Describes a setting that may differ between `ports`. If `choices` are given, each value must be one of them."""
    return {_KEY: Setting(SettingType.PER_PORT, description, choices=choices, ports=ports)}


# --- The sections, in the order of the file -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class NodeSection:
    """The settings that identify a node: its name, data directory and failure domains. Its id is generated."""

    name: str = field(
        default="",
        metadata=_text(
            description="The name that identifies the node in command output and logs. If empty, the machine's host "
            "name is used."
        ),
    )
    data_dir: str = field(
        default="raftcache-data",
        metadata=_text(
            description="The directory in which the node stores all of its data. It must be on a local file system, "
            "and a relative path is resolved from the working directory. Under systemd and in the container image, "
            "the default is $STATE_DIRECTORY, which is /var/lib/raftcache."
        ),
    )
    processes: str = field(
        default="1",
        metadata=_count_or_auto(
            1,
            PROCESSES_MAX,
            description="The number of nodes to run on this host, each in its own process. With `auto`, one node runs "
            "for each CPU core that is available to the host or container. The nodes share node.data_dir and "
            "limits.memory_bytes_max, and their `host` label defaults to the value of node.name.",
        ),
    )
    zone: str = field(
        default="",
        metadata=_text(
            description="The availability zone in which the node runs. The cluster spreads the replicas of each shard "
            "across zones. If empty, the zone that was set with `raftcache node label` is used."
        ),
    )
    rack: str = field(
        default="",
        metadata=_text(
            description="The rack in which the node runs. Within a zone, the cluster spreads the replicas of each "
            "shard across racks. If empty, the rack that was set with `raftcache node label` is used."
        ),
    )
    host: str = field(
        default="",
        metadata=_text(
            description="The machine on which the node runs. The cluster never places two replicas of a shard on the "
            "same host. If empty, the host that was set with `raftcache node label` is used, and a node without that "
            "label is treated as a separate host."
        ),
    )
    realm: str = field(
        default="",
        metadata=_text(
            description="A name that isolates a copy of a cluster from the original, because nodes and clients "
            "communicate only with nodes in the same realm. If you copy a cluster to another environment, such as "
            "staging, set a different realm before you first start the copy, so that it can never join the original "
            "cluster."
        ),
    )


@dataclass(frozen=True, slots=True)
class ListenSection:
    """The settings of the addresses on which the node listens, and of those that it advertises to others."""

    client: str = field(
        default="127.0.0.1:7400",
        metadata=_address(
            description="The address on which the node accepts gRPC clients. With port 0, the operating system "
            "chooses a free port."
        ),
    )
    peer: str = field(
        default="127.0.0.1:7401",
        metadata=_address(description="The address on which the node accepts connections from other nodes."),
    )
    admin: str = field(
        default="127.0.0.1:7402",
        metadata=_address(
            description="The HTTP address that serves /metrics, /livez, /readyz, /version and the web console. This "
            "port cannot be used to change the cluster, and it shows stored values only as far as "
            "console.key_browser allows. It uses HTTPS if tls.cert is set."
        ),
    )
    redis: str = field(
        default="",
        metadata=_address(
            description="The address on which the node accepts Redis clients. On this port, the node behaves like a "
            "standalone Redis server that holds all keys. If empty, the port is disabled."
        ),
    )
    redis_cluster: str = field(
        default="",
        metadata=_address(
            description="The address on which the node accepts Redis Cluster clients. On this port, the node behaves "
            "like a member of a Redis Cluster. If empty, the port is disabled."
        ),
    )
    redis_sentinel: str = field(
        default="",
        metadata=_address(
            description="The address on which the node accepts Redis Sentinel clients, which it directs to the "
            "listen.redis address of a healthy node. If empty, the port is disabled."
        ),
    )
    advertise: str = field(
        default="",
        metadata=_per_port(
            PORTS,
            description="The host name or IP address that clients, other nodes and tools should use to reach this "
            "node's non-loopback ports. It is required if a port listens on a wildcard address such as 0.0.0.0. You "
            "can also advertise a different host and port number for an individual port, as in `n1.example.com, "
            "client=localhost:17400`. If empty, the node advertises the addresses on which it listens.",
        ),
    )

    port_step: int = field(default=10, metadata=_count(1, 10_000))
    """With node.processes, node n listens on the ports above plus n times this step."""


@dataclass(frozen=True, slots=True)
class TlsSection:
    """The settings of TLS. Certificates, keys and authorities are paths of PEM files. Without them a node listens on
    loopback addresses only.
    """

    cert: str = field(
        default="",
        metadata=_per_port(
            PORTS,
            description="The PEM file that contains the node's certificate chain. Setting it enables TLS on all "
            "ports, unless you list exceptions. For example, `node.crt, admin=web.crt` uses a different certificate "
            "on the admin port, `node.crt, admin=off` disables TLS on the admin port, and `peer=node.crt` enables "
            "TLS only on the peer port.",
        ),
    )
    key: str = field(
        default="", metadata=_per_port(PORTS, description="The PEM file that contains the private key for tls.cert.")
    )
    ca: str = field(
        default="",
        metadata=_per_port(
            PORTS,
            description="The PEM file that contains the trusted certificate authorities (CAs). They are used to "
            "verify the certificates of other nodes, and also those of clients if tls.client_auth is enabled. To "
            "trust a CA only for connections between nodes, write `peer=ca.crt`.",
        ),
    )
    client_auth: str = field(
        default="off",
        metadata=_per_port(
            CLIENT_PORTS,
            "off",
            "optional",
            "required",
            description="Whether clients must present a certificate on ports that use TLS. Other nodes must always "
            "present one. The requirement also applies to health probes, unless you exempt the admin port with "
            "`required, admin=off`. If grpc.server is `grpcio`, the gRPC port does not support `optional`.",
        ),
    )
    user_field: str = field(
        default="common_name",
        metadata=_choice(
            "common_name",
            "dns",
            "uri",
            "email",
            description="The field of a client certificate that identifies the user. The node compares this field "
            "with the certificate names that are assigned to users. You can choose the subject's common name or one "
            "type of subject alternative name.",
        ),
    )
    node_names: str = field(
        default="",
        metadata=_text(
            description="A comma-separated list of the names that identify a certificate as belonging to a node, in "
            "which `*` matches any text. If set, the peer port accepts only certificates with a matching common "
            "name, DNS name or URI. This setting is required if the peer port trusts the same certificate authority "
            "(CA) as another port, unless the CA was created by `raftcache certs`."
        ),
    )
    insecure: bool = field(
        default=False,
        metadata=_flag(
            description="Allows the node to listen on non-loopback addresses without TLS, and without requiring "
            "authentication through auth.required or client certificates. Without TLS, passwords are sent over the "
            "network unencrypted. Without access control, anyone who can reach the ports can read and change all "
            "data."
        ),
    )

    @property
    def node_name_patterns(self) -> tuple[str, ...]:
        """The patterns in `node_names`, one by one."""
        return tuple(self.node_names.replace(",", " ").split())


@dataclass(frozen=True, slots=True)
class AuthSection:
    """The settings of access control on this node. Users, roles and tokens belong to the cluster: see `raftcache auth`."""

    required: bool = field(
        default=False,
        metadata=_flag(
            description="Requires clients to authenticate from the first time that the node starts, and prevents the "
            "node from joining a cluster in which access control is disabled. To listen on a non-loopback address, "
            "you must either enable this setting or require client certificates."
        ),
    )
    bootstrap_token_file: str = field(
        default="",
        metadata=_text(
            description="A file that contains a secret of at least 32 characters, which lets you run `raftcache init` "
            "from another machine. The secret authenticates you as an administrator until the node joins a cluster. "
            "On the node's own machine, you can use the file admin.token in the data directory instead, which is "
            "always valid."
        ),
    )
    grace_ms: int = field(
        default=900_000,
        metadata=_duration_ms(
            2_000,
            7 * 86_400_000,
            description="How long a node continues to use its local copy of the users and roles when it cannot reach "
            "the catalog, which is the shard that stores them. During this time, the node does not learn of revoked "
            "permissions, and afterward it rejects clients. The default is long enough for a host to reboot.",
        ),
    )
    audit_log: str = field(
        default="file",
        metadata=_choice(
            "file",
            "stderr",
            "off",
            description="Where the node writes its audit log, which records logins, denied requests and changes as "
            "JSON lines. With `file`, the records are written to audit-access.log and audit-changes.log in the data "
            "directory.",
        ),
    )

    audit_bytes_max: int = field(default=64 * MIB, metadata=_size(64 * KIB, 1 * TIB))
    """The disk space that each of the two audit logs may take, with its older files. The oldest quarter is deleted when
    it is full. The default holds about 300,000 records.
    """


@dataclass(frozen=True, slots=True)
class StorageSection:
    """The settings of the write-ahead log, the stored state, and their disk."""

    scrub_bytes_per_second: int = field(
        default=2 * MIB,
        metadata=_size(
            0,
            GIB,
            description="The minimum read rate of the scrub, a background task that rereads the node's records, "
            "checkpoints and log to detect corruption. The scrub reads faster if a full pass would otherwise take "
            "more than two hours. For this rate, each record counts as at least 1.5 KiB and each pass as at least 64 "
            "MiB. Set it to 0 to disable the scrub.",
        ),
    )
    log_bytes_max: int = field(
        default=1 * GIB,
        metadata=_size(
            4 * MIB,
            1 * TIB,
            description="The maximum size of the write-ahead log, which all shards on the node share. When the log "
            "exceeds this size, the shard with the oldest entries discards the entries that its checkpoint already "
            "covers, and writes a new checkpoint if necessary. While a replica is down or catching up, the log can "
            "grow to eight times this size, provided that the free disk space is at least twice "
            "storage.disk_free_bytes_min. The value must be large enough for four log segments, which is 128 MiB by "
            "default.",
        ),
    )
    shard_bytes_max: int = field(
        default=0,
        metadata=_size(
            0,
            16 * TIB,
            description="The maximum disk space for the records of one shard, or 0 for no limit. A shard rejects "
            "writes when it reaches 90% of this size, but continues to serve reads and deletes. Because the "
            "remaining 10% must hold the writes that are already in progress, a limit must be at least 2560 MiB.",
        ),
    )
    watch_history_bytes: int = field(
        default=16 * MIB,
        metadata=_size(
            64 * KIB,
            64 * GIB,
            description="The amount of memory in which the node keeps the recent changes of all shards, so that "
            "watchers can resume after an interruption. Each change uses the size of its key, its old value and its "
            "new value, plus 270 bytes. A watcher that falls behind this history receives the error COMPACTED.",
        ),
    )
    disk_free_bytes_min: int = field(
        default=256 * MIB,
        metadata=_size(
            0,
            1 * TIB,
            description="The amount of disk space that the node keeps free. When less is available, the node rejects "
            "writes and transfers its leaderships to other nodes, but continues to vote. The default leaves space "
            "for several log segments, so that the log does not run out of disk space.",
        ),
    )

    segment_bytes: int = field(default=32 * MIB, metadata=_size(1 * MIB, 1 * GIB))
    """The size of one log segment, which is allocated before use (etcd: 64 MB). Smaller segments free disk space
    sooner; larger ones are replaced less often.
    """
    log_bytes_per_checkpoint: int = field(default=64 * MIB, metadata=_size(64 * KIB, 64 * GIB))
    """A shard takes a checkpoint after at most this many bytes of log. This bounds what a restart replays: 64 MiB hold
    about half a million commands of 130 bytes, which take about 5 s. With many shards they are more frequent, because
    the shards share half of log_bytes_max.
    """
    scrub_pass_ms: int = field(default=2 * 3_600_000, metadata=_duration_ms(60_000, 30 * 24 * 3_600_000))
    """The time within which the node rereads all its data. With much data it exceeds scrub_bytes_per_second for that,
    but never takes more than 5 % of its event loop's time.
    """
    trailing_log_bytes: int = field(default=16 * MIB, metadata=_size(0, 64 * GIB))
    """The bytes of log that a shard keeps below its checkpoint, so that a follower that was briefly away needs no
    snapshot (etcd: 5,000 entries). With many shards each keeps less, because they share a quarter of log_bytes_max.
    More is kept while a voter is absent, unless this is 0.
    """
    memtable_bytes: int = field(default=32 * MIB, metadata=_size(64 * KIB, 64 * GIB))
    """The memory for the recent writes of all shards together. They are flushed to LMDB in key order, which takes a
    quarter of the CPU time. More memory helps if the frequently written keys then fit into it. A restart does not
    depend on it, because the log has all writes. It may be at most a quarter of the node's memory.
    """
    sync_inline_below_us: int = field(default=1_000, metadata=_duration_us(0, 100_000))
    """If an fdatasync takes less than this on average, it runs on the event loop, because a thread adds 50 us on an
    idle node and 500 us on a busy one. It always runs in a thread while a checkpoint is written or other requests wait,
    or if this is 0.
    """


@dataclass(frozen=True, slots=True)
class RaftSection:
    """The settings of Raft's timing and limits. The timing must be the same on all nodes."""

    tick_ms: int = field(
        default=100,
        metadata=_duration_ms(
            5,
            1_000,
            description="The length of a tick, which is the unit of Raft's timers. A leader sends a heartbeat every 2 "
            "ticks, and a follower starts an election after 10 to 19 ticks without a heartbeat. If the nodes are far "
            "apart, increase this value so that 10 ticks are much longer than a network round trip. All nodes must "
            "use the same value.",
        ),
    )

    heartbeat_ticks: int = field(default=2, metadata=_count(1, 10))
    """The interval of a leader's heartbeats. At 200 ms, 64 idle shards take two thirds of the CPU time that they take
    at 100 ms (etcd's interval). Five heartbeats must be lost before an election begins.
    """
    quiesce_after_ticks: int = field(default=20, metadata=_count(0, 36_000))
    """A shard quiesces after it was idle for this long: one coalesced heartbeat between two nodes then replaces the
    heartbeats of all quiesced shards. A request ends that at once, and failover takes no longer. 0 means that this
    node's replicas never quiesce.
    """
    election_timeout_ticks: int = field(default=10, metadata=_count(5, 100))
    """The election timeout T. A follower that hears no leader for T to 2T-1 ticks starts an election (etcd: 1 s). It
    must be at least five heartbeats, so that one lost message starts none. However short T is, no node votes within 500
    ms of hearing a leader.
    """
    entry_bytes_max: int = field(default=1 * MIB, metadata=_size(4 * KIB, 64 * MIB))
    """Commands are batched into one log entry until it has this many bytes. A larger command gets an entry of its own.
    """
    entry_commands_max: int = field(default=4_096, metadata=_count(1, 65_536))
    """The maximum number of commands in one log entry. It limits applying one entry to some tens of milliseconds."""
    batches_in_flight_max: int = field(default=2, metadata=_count(1, 64))
    """The maximum number of log entries of one shard that are being written, for each millisecond that a commit takes.
    The next entry fills meanwhile, so batches grow with the load. A higher limit makes them smaller, and costs CPU time.
    """
    append_bytes_max: int = field(default=1 * MIB, metadata=_size(4 * KIB, 64 * MIB))
    """The maximum bytes of entries in one append message. A message has at least one entry (etcd: 1 MiB)."""
    inflight_messages_max: int = field(default=256, metadata=_count(1, 65_536))
    """The maximum number of unacknowledged append messages to one follower (etcd: 512; TiKV: 256)."""
    inflight_bytes_max: int = field(default=8 * MIB, metadata=_size(64 * KIB, 1 * GIB))
    """The maximum bytes of unacknowledged append messages to one follower. A gigabit link with a round trip of 50 ms
    holds 6 MiB.
    """
    uncommitted_bytes_max: int = field(default=64 * MIB, metadata=_size(1 * MIB, 4 * GIB))
    """A leader refuses proposals while it has this many bytes of uncommitted entries. The default is one checkpoint's
    worth of log (CockroachDB: twice its log limit of 16 MiB).
    """
    committed_bytes_max_per_ready: int = field(default=4 * MIB, metadata=_size(64 * KIB, 256 * MIB))
    """The maximum bytes of committed entries that a replica applies in one step. At about 100 MiB/s the default blocks
    the event loop for at most 40 ms.
    """
    reads_pending_max: int = field(default=1_024, metadata=_count(1, 65_536))
    """The maximum number of pending read-index rounds of one shard. One round serves many linearizable reads."""
    learner_lag_entries_max: int = field(default=64, metadata=_count(1, 1_000_000))
    """A learner that is at most this many entries behind its leader has caught up, and may become a voter (Raft thesis,
    section 4.2.1).
    """
    snapshots_out_max: int = field(default=2, metadata=_count(1, 64))
    """The maximum number of snapshots that the node sends at once. Each slows other traffic."""
    snapshot_bytes_per_second: int = field(default=256 * MIB, metadata=_size(0, 1 * TIB))
    """The rate limit for sending one snapshot; 0 means no limit. At the default, two snapshots take less than half of
    10 Gbit/s. Lower it on a slower network or disk to leave more bandwidth to clients.
    """

    @property
    def tick_ns(self) -> int:
        return self.tick_ms * 1_000_000

    @property
    def election_timeout_ns(self) -> int:
        return self.election_timeout_ticks * self.tick_ns


@dataclass(frozen=True, slots=True)
class LimitsSection:
    """The settings that limit requests and the node's load. A request beyond a limit gets an error with its value."""

    value_bytes_max: int = field(
        default=VALUE_BYTES_CEILING,
        metadata=_size(
            1,
            VALUE_BYTES_CEILING,
            description="The maximum size of a value, a collection element or a published message. On a node with "
            "less than 1 GiB of memory, the limit is at most 1/64 of the memory. A string that was modified with "
            "SETBIT, SETRANGE or BITFIELD can be longer, because it is stored in chunks.",
        ),
    )
    batch_reply_bytes_max: int = field(
        default=32 * MIB,
        metadata=_size(
            1 * MIB,
            1 * GIB,
            description="The maximum size of a Redis reply, and the maximum total size of the values in the response "
            "to a gRPC batch or transaction. If a gRPC write would exceed this limit, the write is still applied, "
            "but its outcome is reported as unknown. The effective limit is at most 1/8 of the node's memory.",
        ),
    )
    transaction_bytes_max: int = field(
        default=REQUEST_BYTES_DEFAULT,
        metadata=_size(
            4 * KIB,
            REQUEST_BYTES_DEFAULT,
            description="The maximum total size of the keys and values in one transaction, including its conditions "
            "and both of its branches.",
        ),
    )
    redis_call_bytes_max: int = field(
        default=128 * MIB,
        metadata=_size(
            64 * KIB,
            4 * GIB,
            description="The maximum amount of memory for one Redis command, MULTI transaction or script. The limit "
            "applies separately to the arguments, the data that is read and the data that is changed. Each argument "
            "counts as its length plus 48 bytes, and each key as its length plus 256 bytes. The effective limit is "
            "at most 1/8 of the node's memory.",
        ),
    )
    redis_call_work_max: int = field(
        default=2_000_000,
        metadata=_count(
            1_000,
            1 << 40,
            description="The maximum amount of work that one Redis command, MULTI transaction or script may do. One "
            "unit of work is counted for each command, for each page of a collection that is read, and for each 8 "
            "KiB of values that are processed. Other transactions on the same hash slot must wait while the call "
            "runs, which can take up to about a minute with the default limit.",
        ),
    )
    memory_bytes_max: int = field(
        default=0,
        metadata=_size(
            0,
            16 * TIB,
            description="The maximum amount of memory that the node may use, excluding the page cache. The node also "
            "respects its cgroup limit and the machine's memory size, and with 0 these are the only limits. Any "
            "other value must be at least 256 MiB. When the node approaches its limit, it rejects writes and "
            "transfers its leaderships to other nodes. If the limit is below 4 GiB, the default buffer sizes are "
            "reduced to fit. If node.processes runs several nodes, the limit is divided among them.",
        ),
    )
    connections_max: int = field(
        default=10_000,
        metadata=_count(
            1,
            1_000_000,
            description="The maximum number of client connections across all ports. The default is the same as in "
            "Redis. Connections are also limited by the process's file descriptors (LimitNOFILE). At least half of "
            "the descriptors are available to clients, and the rest are reserved for the log, database files, health "
            "probes and other nodes.",
        ),
    )

    key_bytes_max: int = field(default=KEY_BYTES_CEILING, metadata=_size(1, KEY_BYTES_CEILING))
    """The maximum length of a key that is written. A longer key can still be read and deleted."""
    batch_operations_max: int = field(default=1_000, metadata=_count(1, 100_000))
    """The maximum number of operations in one batch. At a measured 7.5 us each, the default is about 10 ms of work for
    one shard.
    """
    batch_bytes_max: int = field(default=REQUEST_BYTES_DEFAULT, metadata=_size(4 * KIB, 32 * MIB))
    """The maximum size of one request, be it a single put, a batch or a transaction."""
    transaction_operations_max: int = field(default=128, metadata=_count(1, TRANSACTION_OPERATIONS_CEILING))
    """The maximum number of operations in each branch of a transaction, and of its conditions (etcd: 128)."""
    scan_entries_max: int = field(default=4_096, metadata=_count(1, 1 << 20))
    """The maximum number of records in one page of a scan. At about 1.2 us each, a page blocks the event loop for 5 ms.
    """
    scan_bytes_max: int = field(default=4 * MIB, metadata=_size(4 * KIB, 64 * MIB))
    """The maximum bytes of keys and values in one page of a scan. A page has at least one record."""
    collection_page_bytes: int = field(default=900, metadata=_size(64, 16 * KIB))
    """The size at which a page of a Redis hash, set, list, sorted set or stream is split. Larger pages make reading a
    whole collection faster, and changing one element slower. Stored pages of any size stay valid.
    """
    step_records: int = field(default=2_048, metadata=_count(1, 65_536))
    """The most keys and pages in one log entry of a Redis commit. Decoding so many takes about 10 ms."""
    frame_bytes_max: int = field(default=20 * MIB, metadata=_size(128 * KIB, 128 * MIB))
    """The maximum size of one frame between nodes. It must hold a full append message, a request of batch_bytes_max,
    and headers. A connection uses the lower value of its two ends.
    """
    in_flight_requests_max: int = field(default=20_000, metadata=_count(1, 1_000_000))
    """The maximum number of operations in flight: about 80 connections with 256 each. The plain puts of a batch count
    as one for each shard. The same limit applies to the calls and open streams of all client ports together.
    """
    in_flight_bytes_max: int = field(default=256 * MIB, metadata=_size(1 * MIB, 64 * GIB))
    """The maximum bytes of operations in flight: four times raft.uncommitted_bytes_max. The same limit applies to the
    partial requests and unsent responses of all connections together. One large call may exceed it.
    """
    leader_timeout_ms: int = field(default=5_000, metadata=_duration_ms(10, 600_000))
    """How long a request waits for its shard to have a leader, unless its own deadline is earlier. The default is
    enough for two elections.
    """
    sessions_max: int = field(default=10_000, metadata=_count(1, 1 << 24))
    """The maximum number of client sessions in one shard, of about 1 KiB each. Beyond it, idle sessions are closed.
    This and the other session limits are stored in a shard when it is created, so a change applies only to later
    shards.
    """
    session_window: int = field(default=1_024, metadata=_count(1, 65_536))
    """How many sequence numbers a session may have in flight, counted from its first unacknowledged one."""
    session_reply_bytes_max: int = field(default=1 * MIB, metadata=_size(1, SESSION_REPLY_BYTES_CEILING))
    """The maximum bytes of responses that a shard saves for the retries of one session. Beyond it, the session's new
    commands are refused.
    """
    session_reply_bytes_total_max: int = field(default=32 * MIB, metadata=_size(1, 4 * GIB))
    """The maximum bytes of responses that a shard saves for all sessions. Beyond it, the sessions with the most bytes
    are closed first.
    """
    idempotency_ttl_ms: int = field(default=300_000, metadata=_duration_ms(100, 86_400_000))
    """How long a shard remembers an idempotency key. The default allows two minutes of retries, and three more for an
    attempt that is delayed on its way. The node that receives a call applies its own value.
    """
    idempotency_bytes_max: int = field(
        default=512 * MIB,
        metadata=_size(
            1 * KIB,
            4 * GIB,
            description="The maximum disk space that each shard uses to store idempotency keys and the results of "
            "their writes. A single user may use half of this space, which by default is enough for 20,000 puts per "
            "second. When the limit is reached, writes with a new idempotency key are rejected.",
        ),
    )

    @property
    def step_bytes(self) -> int:
        """The size of the parts in which a large Redis call travels to its leader, and into the log."""
        return 512 * self.step_records

    @property
    def leader_timeout_ns(self) -> int:
        return self.leader_timeout_ms * 1_000_000


@dataclass(frozen=True, slots=True)
class GrpcSection:
    """The settings of the gRPC server on the client port."""

    server: str = field(
        default="http2",
        metadata=_choice(
            "http2",
            "grpcio",
            description="The server implementation for the gRPC port. `http2` is raftcache's built-in server. "
            "`grpcio` is the official gRPC library, which uses 30 to 40 times as much CPU time per call.",
        ),
    )

    connection_age_max_ms: int = field(default=0, metadata=_duration_ms(0, 7 * 24 * 3_600_000))
    """A client connection of this age is closed gracefully, so that clients spread over the nodes again. 0 means never.
    The `grpcio` server ignores it.
    """


@dataclass(frozen=True, slots=True)
class RedisSection:
    """The settings of the Redis protocol, on all its ports."""

    deadline_ms: int = field(
        default=90_000,
        metadata=_duration_ms(
            100,
            600_000,
            description="How long a Redis command may wait, for example for a leader or behind other commands, before "
            "the node closes its connection. Time during which the command makes progress does not count. The "
            "default is long enough for clients such as queue workers to stay connected while a shard has no "
            "majority for a minute.",
        ),
    )
    database_kind: str = field(
        default="pinned",
        metadata=_choice(
            "pinned",
            "sharded",
            description="How the Redis databases that this node creates are stored. A `pinned` database is kept in "
            "one shard, so its commands are as atomic as on a standalone Redis server. A `sharded` database is "
            "spread across all shards, and its commands are atomic only within a hash slot.",
        ),
    )
    strict_order: bool = field(
        default=False,
        metadata=_flag(
            description="Whether the node waits for each command of a Redis connection to finish before it starts the "
            "next, which costs a round trip per command. Only sharded databases need this: without it, their "
            "pipelined commands are ordered only within each hash slot."
        ),
    )
    strict_multi: bool = field(
        default=False,
        metadata=_flag(
            description="Whether the node rejects a MULTI transaction in sharded databases that cannot run atomically, "
            "such as one that spans several hash slots. If disabled, the transaction runs, but is atomic only within "
            "each slot. In pinned databases, a transaction is always atomic or rejected."
        ),
    )
    script_cpu_ms: int = field(
        default=1000,
        metadata=_duration_ms(
            20,
            60_000,
            description="The CPU time after which a Lua script is aborted and its changes are discarded. The limit is "
            "extended by 0.1 ms for each redis.call and by 1 s for each MB that the script receives or sends, up to "
            "2 minutes. While a script runs, the same user's other scripts and other transactions on the same hash "
            "slot must wait.",
        ),
    )
    sentinel_masters: str = field(
        default="mymaster",
        metadata=_text(
            description="A comma-separated list of the master names that clients can look up on the Sentinel port "
            "(listen.redis_sentinel). All names refer to the same node and the same keys."
        ),
    )

    database_bytes_max: int = field(default=0, metadata=_size(0, 16 * TIB))
    """The size limit of each database that this node creates. Beyond it, keys are evicted by the policy s3fifo. 0 means
    no limit and no eviction. CONFIG SET maxmemory changes an existing database.
    """
    script_memory_bytes: int = field(
        default=256 << 20,
        metadata=_size(
            16 << 20,
            1 << 30,
            description="The maximum amount of memory for each user's Lua interpreter. A script needs several times "
            "the size of a value in order to pass that value on. The same limit applies to the combined memory of "
            "all idle interpreters on a node.",
        ),
    )

    tracking_bytes_max: int = field(default=64 << 20, metadata=_size(1 << 20, 1 << 30))
    """The memory in which a node records the keys that clients with CLIENT TRACKING have read. A short key takes about
    800 bytes. Beyond the limit, the least recently read keys of the user who holds the most memory are invalidated.
    """
    slowlog_threshold_us: int = field(default=100_000, metadata=_duration_us(0, 600_000_000))
    """Redis' slowlog-log-slower-than: SLOWLOG shows the commands that take at least this long. The time includes
    waiting for other nodes and for disks, so the default is ten times that of Redis. The console also lists the gRPC
    calls that take this long.
    """
    turn_us: int = field(default=5_000, metadata=_duration_us(0, 100_000))
    """The time budget of each part of the Redis server in one turn, which is half of the turn's."""

    @property
    def deadline_ns(self) -> int:
        return self.deadline_ms * 1_000_000

    @property
    def turn_ns(self) -> int:
        return self.turn_us * 1_000


@dataclass(frozen=True, slots=True)
class TelemetrySection:
    """The settings of metrics and traces."""

    tracing: str = field(default="off", metadata=_choice("off", "otlp", "console"))
    """Where the node sends trace spans. `otlp` needs the package's extra of the same name. Operators set
    OTEL_TRACES_EXPORTER.
    """
    trace_sample_ratio: float = field(default=0.01, metadata=_ratio())
    """The fraction of requests that are traced, among those whose caller made no sampling decision. Operators set
    OTEL_TRACES_SAMPLER.
    """
    otlp_endpoint: str = field(default="", metadata=_text())
    """The URL of the OpenTelemetry collector. Empty means OTEL_EXPORTER_OTLP_ENDPOINT, or else this host."""
    shard_metrics_max: int = field(default=256, metadata=_count(0, 100_000))
    """A node with more shards than this exports only sums, and no metrics per shard. Each shard has 12 series."""


@dataclass(frozen=True, slots=True)
class ConsoleSection:
    """The settings of the web console and its JSON API. With access control, both need the privilege `monitor`."""

    enabled: bool = field(
        default=True,
        metadata=_flag(
            description="Whether this node serves the web console. Even if this is disabled, the node still appears "
            "in the consoles of other nodes."
        ),
    )
    hosts: str = field(
        default="",
        metadata=_text(
            description="A comma-separated list of additional DNS names at which the console can be opened. IP "
            "addresses, localhost, the machine's host name and the node's advertised names are always accepted. Any "
            "other name is rejected to prevent DNS rebinding attacks."
        ),
    )
    key_names: str = field(
        default="auto",
        metadata=_choice(
            "auto",
            "never",
            "local",
            "always",
            description="Who can see key names in the console's lists of hot keys and slow requests. `local` shows "
            "them only to clients on the node's machine, including SSH tunnels. If access control is enabled, `auto` "
            "means `always`, and users see only the keys that they are allowed to read. Otherwise, `auto` means "
            "`never` if the gRPC port uses TLS, and `local` if it does not.",
        ),
    )
    key_browser: str = field(
        default="users",
        metadata=_choice(
            "users",
            "local",
            "off",
            description="Who can search for keys and view their values in the console. `users` allows logged-in users "
            "to browse the keys that they are allowed to read. `local` additionally allows clients on the node's "
            "machine while access control is disabled. In both cases, console.key_names must also allow the client "
            "to see key names.",
        ),
    )


@dataclass(frozen=True, slots=True)
class LogSection:
    """The settings of the log messages that the node writes to standard error."""

    level: str = field(
        default="info",
        metadata=_choice(
            "debug", "info", "warning", "error", description="The minimum severity of the events that are logged."
        ),
    )
    format: str = field(
        default="auto",
        metadata=_choice(
            "auto",
            "json",
            "console",
            description="The format of log lines. `json` writes one JSON object per line, and `console` writes "
            "human-readable text. `auto` selects `console` on a terminal and `json` otherwise.",
        ),
    )


@dataclass(frozen=True, slots=True)
class Config:
    """All settings of one node. Field names are the section names."""

    node: NodeSection = field(default_factory=NodeSection)
    listen: ListenSection = field(default_factory=ListenSection)
    tls: TlsSection = field(default_factory=TlsSection)
    auth: AuthSection = field(default_factory=AuthSection)
    storage: StorageSection = field(default_factory=StorageSection)
    raft: RaftSection = field(default_factory=RaftSection)
    limits: LimitsSection = field(default_factory=LimitsSection)
    grpc: GrpcSection = field(default_factory=GrpcSection)
    redis: RedisSection = field(default_factory=RedisSection)
    telemetry: TelemetrySection = field(default_factory=TelemetrySection)
    console: ConsoleSection = field(default_factory=ConsoleSection)
    log: LogSection = field(default_factory=LogSection)
