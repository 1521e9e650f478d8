"""The names of the commands of Redis 7.4 that raftcache does not have.

A script that calls one of them is refused as a whole. Any other unknown name is an error in Redis too, so the script's
earlier writes stay.
"""

from typing import Final

_NAMES: Final = """
bgrewriteaof bgsave debug dump failover fcall fcall_ro function lastsave latency lolwut migrate module move pfdebug
pfselftest psync replconf replicaof restore restore-asking save shutdown slaveof sync
"""

_NEWER_NAMES: Final = "hexpire hexpireat hexpiretime hpersist hpexpire hpexpireat hpexpiretime hpttl httl"

NEWER_THAN_7_0: Final[frozenset[str]] = frozenset(_NEWER_NAMES.split())
"""The unsupported commands that are new in Redis 7.2 and 7.4."""
UNSUPPORTED: Final[frozenset[str]] = frozenset(_NAMES.split()) | NEWER_THAN_7_0
