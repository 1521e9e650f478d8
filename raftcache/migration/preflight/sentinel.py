"""Compares the name by which Sentinel knows this Redis with the names that the cluster answers to.

A Redis does not know that name. But each sentinel announces it on a channel of the Redis every two seconds, so the check
listens there, and never has to connect to a sentinel.
"""

from collections.abc import Iterator

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.migration.preflight.findings import NotChecked, SetupFinding
from raftcache.migration.preflight.sides import ClusterSide, RedisSide
from raftcache.toolkit import signals
from raftcache.toolkit.output import printable

LISTEN_NS = 5 * NS_PER_SECOND
"""How long the check waits for an announcement, which is enough for two."""
POLL_SECONDS = 0.05

_HELLO = b"__sentinel__:hello"


def compare_sentinel(redis: RedisSide, cluster: ClusterSide) -> Iterator[SetupFinding]:
    """If sentinels monitor Redis, looks for a Sentinel port that knows the master's name on every node."""
    if not _has_sentinels(redis):
        return
    announced = _master_name(redis)
    name = printable(announced[:200])
    if name.encode() != announced or " " in name:
        yield SetupFinding(f"the master name {name} is not valid here; give the clients one of redis.sentinel_masters")
        return
    serving = [each for each in cluster.node_settings if each.get("listen.redis_sentinel")]
    needed = {} if serving else {"listen.redis_sentinel": "0.0.0.0:26379"}
    known = [each["redis.sentinel_masters"].replace(",", " ").split() for each in serving or cluster.node_settings]
    if not all(name in each for each in known):
        needed["redis.sentinel_masters"] = ",".join(dict.fromkeys([*(other for each in known for other in each), name]))
    if needed:
        yield SetupFinding(f"clients may ask Sentinel for the master {name}", node_settings=needed)


def _has_sentinels(redis: RedisSide) -> bool:
    try:
        return any(redis.ask(list, b"PUBSUB", b"NUMSUB", _HELLO)[1:])
    except NotChecked:
        return b" name=sentinel-" in redis.ask(bytes, b"CLIENT", b"LIST")


def _master_name(redis: RedisSide) -> bytes:
    """Returns the name in the next announcement of a sentinel. Raises: `NotChecked`."""
    clock = SystemClock()
    give_up_ns = clock.monotonic_ns() + LISTEN_NS
    try:
        redis.ask(list, b"SUBSCRIBE", _HELLO)
        while clock.monotonic_ns() < give_up_ns:
            # A message that has arrived is read in place of the reply to PING, so no read waits for one.
            match redis.ask(list, b"PING"):
                case [b"message", _, bytes(message)] if message.count(b",") == 7:
                    return message.split(b",")[4]
                case _:
                    signals.sleep(POLL_SECONDS)
        raise NotChecked("no sentinel has announced it")
    except NotChecked as reason:
        raise NotChecked(f"Redis has sentinels, but the master's name is unknown: {reason}") from None
    finally:
        redis.remote.reconnect()
