"""The workloads of `make bench` and `make bench-collections`, and the names of the systems that they run on."""

from dataclasses import dataclass

KIB = 1 << 10

RAFTCACHE = "raftcache"
"""Three nodes with the default number of shards. In the part `size` it is one node with one shard."""
ONE_SHARD = "raftcache, one shard"
"""Three nodes with one shard."""
THREE_SHARDS = "raftcache, three shards"
AT_LEADER = "raftcache, at the leader"
"""The same nodes as `RAFTCACHE`, whose Redis clients are at a follower."""
WITH_LEASES = "raftcache, at the leader, with leases"
"""Three other nodes with `read-leases on`, whose Redis clients are at the leader."""
NO_DEADLINE = "raftcache, no deadline"
"""The same nodes as `ONE_SHARD`, called without deadlines. All other gRPC calls have a deadline that differs in each."""
ETCD = "etcd"
VALKEY = "one Valkey"
REPLICATED = "replicated Valkey"
"""A primary with two replicas, whose clients follow each write with `WAIT 1 0`. Celery and RQ send no WAIT."""
REDIS_PY = "redis-py"
"""The client library redis-py, calling one Valkey."""
PINNED, SHARDED = "pinned", "sharded"
"""The two kinds of Redis database."""
FEW_ELEMENTS, MANY_ELEMENTS = 10_000, 1_000_000
FEW, MANY = f"{FEW_ELEMENTS:,} elements", f"{MANY_ELEMENTS:,} elements"
"""Two collections in one cluster, which are compared like two systems."""
GROUP_QUEUE, LIST_QUEUE = "XREADGROUP and XACK", "BLMOVE and LREM"
FEW_PENDING_ENTRIES = 1_000
FEW_PENDING, MANY_PENDING = f"{FEW_PENDING_ENTRIES:,} pending entries", f"{MANY_ELEMENTS:,} pending entries"
"""Four queues in one cluster, which are compared like systems."""
ON_VALKEY = f", {REPLICATED}"
"""The suffix for such a queue on Valkey."""
SURVIVOR = "raftcache, clients at a node that survives"
ANY_NODE = "raftcache, clients at all nodes through HAProxy"
SENTINEL = "replicated Valkey with Sentinel"


@dataclass(frozen=True)
class Workload:
    """One load that `make bench` measures."""

    name: str
    """The name for `--only`, and in the result file."""
    part: str
    """The name of the group of workloads that run on the same clusters."""
    title: str
    """The words for the workload in tables."""
    operation: str
    systems: tuple[str, ...] = (RAFTCACHE,)
    """The systems that it runs on. The first one is the one that a profile shows."""
    clients: int = 1
    """The number of Redis connections, or of outstanding gRPC calls."""
    value_bytes: int = 100
    keys: int = 100_000
    """The number of keys, from which each request takes one at random. Or that of a collection's elements, or of the jobs
    in a sample.
    """
    pipeline: int = 1
    """The number of commands that a Redis client sends before it waits for the replies."""
    write_share: float = 0.0
    """The share of all commands that other clients send as SETs while GETs are measured."""
    seconds: int = 1
    """The duration of one sample."""


def _get(name: str, title: str, clients: int, **others: int) -> Workload:
    return Workload(name, "redis-get", f"GET, {title}", "get", (RAFTCACHE, VALKEY), clients, **others)


def _read(name: str, title: str, operation: str, clients: int, **others: int) -> Workload:
    systems = (RAFTCACHE, WITH_LEASES, VALKEY)
    return Workload(f"read-{name}", "reads", title, operation, systems, clients, keys=10_000, **others)


def _get_beside_writes(name: str, title: str, clients: int) -> Workload:
    title = f"GET, {title}, 10% writes"
    return Workload(name, "redis-get", title, "get", (RAFTCACHE, VALKEY), clients, write_share=0.1)


def _set(name: str, title: str, clients: int, **others: int) -> Workload:
    return Workload(name, "redis-set", f"SET, {title}", "set", (RAFTCACHE, VALKEY, REPLICATED), clients, **others)


def _script(name: str, title: str, keys: int) -> Workload:
    title, systems = f"Lua rate limiter, 50 clients, {title}", (RAFTCACHE, VALKEY, REPLICATED)
    return Workload(name, "redis-lua", title, "script", systems, 50, keys=keys, seconds=2)


def _on_one_element(command: str) -> Workload:
    return Workload(command.lower(), "large", command, command, (MANY, FEW), 50, keys=MANY_ELEMENTS)


def _queues(name: str, title: str, *queues: str) -> Workload:
    systems = (*queues, *(queue + ON_VALKEY for queue in queues))
    return Workload(name, "groups", title, "job", systems, 50, keys=MANY_ELEMENTS)


def _delayed_grpc(operation: str, calls: int) -> Workload:
    name, title = f"delayed-grpc-{operation}-{calls}", f"gRPC {operation}, {calls} outstanding"
    return Workload(name, "delayed", title, operation, (RAFTCACHE, ETCD), calls, keys=10_000, seconds=2)


def _delayed_redis(operation: str, clients: int) -> Workload:
    name, title = f"delayed-{operation}-{clients}", f"{operation.upper()}, {clients} client{'s' * (clients > 1)}"
    return Workload(
        name, "delayed", title, operation, (RAFTCACHE, AT_LEADER, REPLICATED), clients, keys=10_000, seconds=2
    )


def _round_trips(name: str, title: str, commands: str, **others: int) -> Workload:
    return Workload(f"trips-{name}", "round-trips", title, commands, (RAFTCACHE, AT_LEADER), **others)


_ALL_GRPC = (RAFTCACHE, THREE_SHARDS, ETCD)
DELAYED = (
    *(_delayed_grpc(operation, calls) for operation, calls in (("put", 1), ("put", 64), ("get", 64))),
    *(
        _delayed_redis(operation, clients)
        for operation, clients in (("set", 1), ("set", 50), ("hset", 50), ("get", 50))
    ),
)
ROUND_TRIPS = (
    _round_trips("set", "SET among 16 clients", "SET s{key} {value}", clients=16, seconds=2),
    _round_trips("get", "GET among 16 clients", "GET s{key}", clients=16, seconds=2),
    _round_trips("hset", "HSET among 16 clients", "HSET h{key} field {value}", clients=16, seconds=2),
    _round_trips("hget", "HGET from a single client", "HGET h{key} field"),
    _round_trips("pipeline", "1,000 pipelined SETs", "SET s{key} {value}", pipeline=1_000),
    _round_trips("multi", "40 pipelined MULTIs", "MULTI; INCR counter; EXEC", pipeline=40),
)

MGET_KEYS = 20
READS = (
    _read("get-1", "GET, 1 client", "get", 1),
    _read("get-50", "GET, 50 clients", "get", 50),
    _read("pipelined", "GET, 50 clients, pipelines of 16", "get", 50, pipeline=16),
    _read("mget", f"MGET of {MGET_KEYS} keys, 50 clients", "mget", 50),
    _read("hget", "HGET, 50 clients", "hget", 50),
)

OVERVIEW = (
    _get("get-1", "1 client", 1, seconds=2),
    _get("get-50", "50 clients", 50, seconds=2),
    _get("get-pipelined", "50 clients, pipelines of 16", 50, pipeline=16),
    _get_beside_writes("get-1-writes", "1 client", 1),
    _get_beside_writes("get-50-writes", "50 clients", 50),
    _get("get-16k", "50 clients, 16 KiB", 50, value_bytes=16 * KIB, keys=2_000),
    _get("get-100k", "50 clients, 100 KiB", 50, value_bytes=100 * KIB, keys=500),
    *READS,
    _set("set-1", "1 client", 1),
    _set("set-50", "50 clients", 50, seconds=2),
    _set("set-16k", "50 clients, 16 KiB", 50, value_bytes=16 * KIB, keys=2_000),
    _set("set-100k", "50 clients, 100 KiB", 50, value_bytes=100 * KIB, keys=500),
    _script("lua-spread", "10,000 keys", 10_000),
    _script("lua-one-key", "one key", 1),
    Workload("grpc-get-1", "grpc", "get, 1 outstanding", "get", (RAFTCACHE, ETCD)),
    Workload("grpc-get", "grpc", "get, 64 outstanding", "get", _ALL_GRPC, 64, seconds=2),
    Workload("grpc-deadline", "grpc", "get, with and without deadlines", "get", (ONE_SHARD, NO_DEADLINE), 64, keys=1),
    Workload("grpc-put-1", "grpc", "put, 1 outstanding", "put", (RAFTCACHE, ETCD)),
    Workload("grpc-put", "grpc", "put, 64 outstanding", "put", _ALL_GRPC, 64, seconds=2),
    Workload(
        "grpc-put-16k", "grpc", "put, 64 outstanding, 16 KiB", "put", (RAFTCACHE, ETCD), 64, 16 * KIB, 10_000, seconds=2
    ),
    *DELAYED,
    *ROUND_TRIPS,
    Workload("python-get", "python", "one `get` at a time", "get", (RAFTCACHE, REDIS_PY), keys=1_000),
    Workload("kill-leader", "failover", "`kill -9` of a leader until the next write", "put", (ONE_SHARD,)),
    Workload("overwrite", "size", "random overwrites of 1 KiB", "put", clients=64, value_bytes=KIB),
    Workload("restart", "size", "a start after `kill -9`", "start", value_bytes=KIB),
)
"""The workloads of `make bench`, in the order in which they run."""

HOT_COMMANDS = ("LPUSH", "RPOP", "HSET", "ZADD")
ON_ONE_ELEMENT = (
    *map(_on_one_element, ("HGET", "HSET", "HDEL", "SADD", "SISMEMBER", "LPUSH", "RPOP", "LINDEX")),
    *map(_on_one_element, ("ZADD", "ZSCORE", "ZRANK", "ZPOPMIN", "GEOSEARCH", "XADD", "HEXPIRE")),
)
COLLECTIONS = (
    Workload("hot-writes", "hot-key", "one hot key", "set", (*HOT_COMMANDS, "SET"), 50, seconds=2),
    Workload("pinned-get", "pinning", "GET, 50 clients", "get", (PINNED, SHARDED), 50, seconds=2),
    Workload("pinned-set", "pinning", "SET, 50 clients", "set", (PINNED, SHARDED), 50, seconds=2),
    *ON_ONE_ELEMENT,
    Workload("hgetall", "large", "HGETALL", "HGETALL", keys=MANY_ELEMENTS),
    Workload("delete", "large", "DEL", "DEL", keys=MANY_ELEMENTS),
    _queues("group-jobs", "a consumer group and a list", GROUP_QUEUE, LIST_QUEUE),
    _queues("group-pending", "a consumer group with pending entries", MANY_PENDING, FEW_PENDING),
    Workload("celery", "jobs", "Celery", "celery", (RAFTCACHE, REPLICATED), keys=300),
    Workload("rq", "jobs", "RQ", "rq", (RAFTCACHE, REPLICATED), keys=60),
    Workload("celery-kills", "kills", "Celery", "celery", (SURVIVOR, ANY_NODE, SENTINEL)),
    Workload("rq-kills", "kills", "RQ", "rq", (SURVIVOR, ANY_NODE, SENTINEL)),
)
"""The workloads of `make bench-collections`, in the order in which they run."""

WORKLOADS = (*OVERVIEW, *COLLECTIONS)
BY_NAME = {workload.name: workload for workload in WORKLOADS}

RUNS = 5
"""The number of samples of each workload on each system, of which the median counts."""
SHARD_MEGABYTES = (12, 125, 375, 1250, 3000)
"""The sizes through which the part `size` grows its shard, in millions of bytes of values."""
BASE_MEGABYTES = 125
"""The size of the shard with which the largest one is compared."""
