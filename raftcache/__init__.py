"""raftcache: a sharded, strongly consistent key-value cache, replicated with Raft.

The client's names are here: `raftcache.Client`, `raftcache.AsyncClient`, results, errors, `raftcache.ops` and `raftcache.when`.
They are imported when they are first used, so that a node or the command line does not pay for them, and the other way round.
Type checkers read `__init__.pyi`.
"""

from importlib import import_module

_HOMES = {
    "raftcache.client.async_client": ("AsyncClient",),
    "raftcache.client.caching.decorator": ("cached",),
    "raftcache.client.model.errors": (
        "AmbiguousResult",
        "ClientClosed",
        "ConditionFailed",
        "DeadlineExceeded",
        "LockHeld",
        "LockLost",
    ),
    "raftcache.client.lock_contexts": ("AsyncElection", "AsyncLeaseContext", "Election", "LeaseContext"),
    "raftcache.client.flows.leases": ("Lease", "Lock"),
    "raftcache.client.model.ops": ("Operation",),
    "raftcache.client.model.options": ("Tls",),
    "raftcache.client.pipelines": ("AsyncPipeline", "Pipeline"),
    "raftcache.client.model.results": (
        *("Guard", "Holder", "LeaseInfo"),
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
            "KeyTooLong",
            "LeaseExpired",
        ),
        *("NotLeader", "Overloaded", "PermissionDenied", "RaftCacheError", "StorageFull", "Unauthenticated"),
        *("NamespaceNotFound", "QuotaExceeded"),
        *("Unavailable", "UnsupportedVersion", "ValueTooLarge"),
    ),
}
"""Where the names live that are no modules."""

__all__ = ["__version__", "codecs", "ops", "when", *(name for names in _HOMES.values() for name in names)]  # noqa: PLE0604 - all are text


def __getattr__(name: str) -> object:
    """Imports what is asked for, and keeps it."""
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
    return sorted({*globals(), *__all__})
