"""The commands and subcommands of Redis 7.4 that raftcache does not have, and why. A client that sends one is told the
reason, behind Redis' own error for an unknown command.

A script that calls one of them is refused as a whole. Any other unknown name is an error in Redis too, so the script's
earlier writes stay.
"""

from typing import Final

from raftcache.redis.protocol.replies import OTHER_DATABASE_HINT

_NAMES_BY_REASON: Final = {
    "every acknowledged write is on disk already, and `raftcache backup` makes copies": (
        "bgrewriteaof bgsave lastsave save"
    ),
    "Raft replicates the data and elects the leaders, which `raftcache status` shows": (
        "failover psync replconf replicaof slaveof sync cluster|bumpepoch cluster|count-failure-reports "
        "cluster|failover cluster|links cluster|replicate cluster|saveconfig cluster|set-config-epoch"
    ),
    "`raftcache node` and `raftcache shard` change the nodes and their slots": (
        "shutdown cluster|addslots cluster|addslotsrange cluster|delslots cluster|delslotsrange cluster|flushslots "
        "cluster|forget cluster|meet cluster|reset cluster|setslot"
    ),
    "each shard has replicas of its own, and CLUSTER SHARDS shows the nodes": "cluster|replicas cluster|slaves",
    "`raftcache export` and `raftcache import` move keys between servers": "migrate",
    OTHER_DATABASE_HINT: "move",
    "access is managed with `raftcache auth user`, `raftcache auth role` and `raftcache auth token`": (
        "acl|cat acl|deluser acl|dryrun acl|genpass acl|getuser acl|list acl|load acl|log acl|save acl|setuser "
        "acl|users command|getkeysandflags"
    ),
    "every node accepts writes, and a change of leaders needs no pause": "client|pause client|unpause",
    "any replica serves reads, and none knows of all": "object|freq object|idletime",
    "the data is on disk, and the metrics describe each node's memory and latency": (
        "latency memory|doctor memory|malloc-stats memory|purge memory|stats"
    ),
    "the counters of INFO only rise, as the metrics do": "config|resetstat",
    "a node never writes the file of its settings": "config|rewrite",
    "clients such as redis-cli then use their own documentation": "command|docs",
    "it belongs to the internals of Redis' own server": "debug lolwut module pfdebug pfselftest script|debug",
}

UNSUPPORTED: Final[dict[str, str]] = {
    name: reason for reason, names in _NAMES_BY_REASON.items() for name in names.split()
}
"""The reason for each name, which is written as in the command table."""
