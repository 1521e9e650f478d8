"""The names of the commands of Redis 7.4 that raftcache does not have.

A script that calls one of them is refused as a whole. Any other unknown name is an error in Redis too, so the script's
earlier writes stay.
"""

from typing import Final

_NAMES: Final = """
bgrewriteaof bgsave debug dump failover fcall fcall_ro function geoadd geodist geohash geopos georadius georadius_ro
georadiusbymember georadiusbymember_ro geosearch geosearchstore lastsave latency lcs lolwut migrate module monitor move
pfdebug pfselftest psync replconf replicaof restore restore-asking save shutdown slaveof swapdb sync
hexpire hexpireat hexpiretime hpersist hpexpire hpexpireat hpexpiretime hpttl httl waitaof
"""

UNSUPPORTED: Final[frozenset[str]] = frozenset(_NAMES.split())
