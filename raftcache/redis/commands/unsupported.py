"""The commands and subcommands of Redis 7.4 that raftcache does not have, and why. A client that sends one is told the
reason, behind Redis' own error for an unknown command.

A script that calls one of them is refused as a whole. Any other unknown name is an error in Redis too, so the script's
earlier writes stay.
"""

from typing import Final

from raftcache.redis.protocol.replies import OTHER_DATABASE_HINT

_NAMES_BY_REASON: Final = {
    "every acknowledged write is already on disk; use `raftcache backup` for backups": (
        "bgrewriteaof bgsave lastsave save"
    ),
    "Raft replicates the data and elects the leaders automatically; see `raftcache status`": (
        "failover psync replconf replicaof slaveof sync cluster|bumpepoch cluster|count-failure-reports "
        "cluster|failover cluster|links cluster|replicate cluster|saveconfig cluster|set-config-epoch"
    ),
    "use `raftcache node` and `raftcache shard` to manage the nodes and their slots": (
        "shutdown cluster|addslots cluster|addslotsrange cluster|delslots cluster|delslotsrange cluster|flushslots "
        "cluster|forget cluster|meet cluster|reset cluster|setslot"
    ),
    "each shard has its own replicas; use CLUSTER SHARDS to list the nodes": "cluster|replicas cluster|slaves",
    "use `raftcache export` and `raftcache import` to move keys between servers": "migrate",
    OTHER_DATABASE_HINT: "move",
    "access is managed with `raftcache auth user`, `raftcache auth role` and `raftcache auth token`": (
        "acl|cat acl|deluser acl|dryrun acl|genpass acl|getuser acl|list acl|load acl|log acl|save acl|setuser "
        "acl|users command|getkeysandflags"
    ),
    "every node accepts writes, so clients need not be paused for a failover": "client|pause client|unpause",
    "any replica can serve reads, so no replica sees all accesses to a key": "object|freq object|idletime",
    "the data is stored on disk; see the metrics for each node's memory use and latency": (
        "latency memory|doctor memory|malloc-stats memory|purge memory|stats"
    ),
    "the counters of INFO cannot be reset": "config|resetstat",
    "a node never writes to its settings file": "config|rewrite",
    "clients such as redis-cli fall back to their built-in documentation": "command|docs",
    "it is specific to the internals of the Redis server": "debug lolwut module pfdebug pfselftest script|debug",
}

UNSUPPORTED: Final[dict[str, str]] = {
    name: reason for reason, names in _NAMES_BY_REASON.items() for name in names.split()
}
"""The reason for each name, which is written as in the command table."""
