"""raftcache: a sharded, strongly consistent key-value cache, replicated with Raft.

To use a cluster from Python, create a `Client`, or an `AsyncClient` for asyncio:

    with raftcache.Client("n1:7400,n2:7400,n3:7400") as rc:
        rc.put("user:42", b"ada", ttl=60)
        print(rc.get("user:42").value)

This module also exports the client's result and error classes, the `cached` decorator with its `codecs`, and the
modules `ops` and `when`, which build batches and transactions. Each name is imported on first use, so that the server
and the command line do not have to load the client. Type checkers read the names from `__init__.pyi`.

The subpackages are internal. They are listed here from the top layer down, and each imports only those below it.

- `cli`: the `raftcache` command.
- `migration`: imports and exports, with files and with Redis.
- `backup`: saves and restores backups, and converts namespaces.
- `recovery`: checks the data directories of stopped nodes, and rescues their data.
- `toolkit`: what the commands share, such as options, connections and output.
- `server`: the server process, which assembles and runs a node.
- `gateway`: the gRPC and Redis protocol servers that clients connect to.
- `client`: the Python client.
- `redis`: runs Redis commands and Lua scripts at a replica.
- `node`: one node, with the event loop that drives its replicas, and the administration of the cluster.
- `controller`: the work of the catalog's leader, such as running jobs and balancing.
- `shard`: replicas, the routing of requests, and the background work of each shard.
- `catalog`: the cluster metadata and the rules for changing it.
- `storage`: the write-ahead log, the stored state and backups.
- `transport`: connections and RPCs between nodes.
- `rdb`: Redis' format of DUMP and RDB files, and the parts in which collections are copied.
- `statemachine`: the deterministic key-value state machine.
- `auth`: users, roles and tokens, and permission checks.
- `raft`: the Raft algorithm, without I/O.
- `config`: the settings of a node.
- `telemetry`: logs, metrics and traces.
- `net`: addresses, dialing, TLS and HTTP/2.
- `flow_control`: time budgets, fair queues, shares of a limit and rate limits.
- `formats`: the declaration of formats on disk and between nodes, and the feature level.
- `model`: ids, key ranges and labels.
- `v1`, `admin`: the generated protobuf code of the data API and the admin API.

The following modules do not belong to a layer:

- `errors`: the error classes.
- `clock`: the clocks.
- `version`: the release number.
- `testing`: a pytest plugin that starts a local cluster for users' tests.
"""

from importlib import import_module

_HOMES = {
    "raftcache.client.async_client": ("AsyncClient",),
    "raftcache.client.caching.decorator": ("CacheInfo", "cached"),
    "raftcache.client.model.errors": (
        "AmbiguousResult",
        "BatchFailed",
        "BatchPartlyApplied",
        "ClientClosed",
        "ConditionFailed",
        "DeadlineExceeded",
        "LockHeld",
        "LockLost",
    ),
    "raftcache.client.lock_contexts": ("AsyncElection", "AsyncLeaseContext", "Election", "LeaseContext"),
    "raftcache.client.flows.leases": ("Lease", "Lock"),
    "raftcache.client.model.ops": ("Operation",),
    "raftcache.client.model.options": ("Cache", "Tls"),
    "raftcache.client.pipelines": ("AsyncPipeline", "Pipeline"),
    "raftcache.client.model.results": (
        *("CacheStats", "Guard", "Holder", "LeaseInfo"),
        *("CasResult", "DeleteResult", "Entry", "NodeInfo", "Pong", "PutResult", "ShardInfo", "ShardMap", "TxnResult"),
    ),
    "raftcache.client.sync_client": ("Client",),
    "raftcache.client.watch": ("AsyncWatch", "Event", "Watch"),
    "raftcache.client.model.when": ("Condition",),
    "raftcache.errors": (
        *(
            "BatchTooLarge",
            "Compacted",
            "ConfigError",
            "Corruption",
            "CrossSlot",
            "Fenced",
            "IdentityMismatch",
            "InvalidRequest",
            "KeyLost",
            "KeyTooLong",
            "LeaseExpired",
        ),
        *("NotLeader", "Overloaded", "PermissionDenied", "RaftCacheError", "StorageFull", "Unauthenticated"),
        *("NamespaceNotFound", "NamespaceChanged", "QuotaExceeded", "ReadOnly"),
        *("Unavailable", "UnsupportedVersion", "ValueTooLarge", "WrongType"),
    ),
}
"""The lazily exported names, by the module that defines them."""

__all__ = ["__version__", "codecs", "ops", "when", *(name for names in _HOMES.values() for name in names)]  # noqa: PLE0604 - all are text


def __getattr__(name: str) -> object:
    """Imports an exported name on first use, and caches it in the module's globals."""
    found: object
    if name in ("codecs", "ops", "when"):
        found = import_module(f"raftcache.client.model.{name}")
    elif name == "__version__":
        found = import_module("raftcache.version").VERSION
    else:
        home = next((home for home, names in _HOMES.items() if name in names), None)
        if home is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        found = getattr(import_module(home), name)
    globals()[name] = found
    return found


def __dir__() -> list[str]:
    """Returns the module's names for `dir()`, including the exported ones that have not been imported yet."""
    return sorted({*globals(), *__all__})
