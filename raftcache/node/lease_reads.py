"""Answers `Get` requests immediately if this node leads their shard and holds the lease (Raft thesis §6.4.1).

Such a request skips the router, the replica's queues and a turn of the engine. If it meets anything unusual, such as a page
that is not cached or a key that is due to expire, it is submitted as usual. The Redis port does the same for its point
reads (`gateway.redis.dispatch.direct_reads`).
"""

from typing import Final, cast

from raftcache.errors import RaftCacheError
from raftcache.model.ids import Revision, ShardId
from raftcache.node.node import Node
from raftcache.node.replica_reader import ReplicaReader
from raftcache.shard.request import Consistency, Reply, Request
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.statemachine.operations import CheckUnchanged, Get, GetResult

READ_BYTES_MAX: Final = 256 << 10
"""Once one call of `get_by_lease` has read this much, the other requests are left to the engine's budget for reads."""


def get_by_lease(node: Node, sampler: KeySampler, requests: list[Request]) -> list[Reply]:
    """Returns the replies to those of `requests` that need not wait, and marks them as `replied`. The caller must submit
    the others to `sampler`. All namespaces must have been looked up in the node's current list.
    """
    engine = node.engine
    replies: list[Reply] = []
    if engine is None or not engine.metadata.settings.read_leases:
        return replies
    groups: dict[tuple[ShardId, int], list[Request]] = {}
    for request in requests:
        get = request.operation
        if type(get) is Get and request.consistency is Consistency.LINEARIZABLE and not request.traceparent:
            groups.setdefault((engine.owner(request.slot), get.namespace), []).append(request)
    bytes_left = READ_BYTES_MAX
    for (shard, namespace), gets in groups.items():
        if bytes_left > 0:
            bytes_left = _answer(node, shard, namespace, gets, replies, bytes_left)
    for request in requests:
        if request.replied:
            sampler.observe(request.operation)
    return replies


def _answer(
    node: Node, shard: ShardId, namespace: int, gets: list[Request], replies: list[Reply], bytes_left: int
) -> int:
    """Appends the replies to the first `gets`, which concern one shard and namespace, and returns the bytes left."""
    keys = [cast(Get, request.operation).key for request in gets]
    try:
        engine = node.require_engine()
        read_index = engine.router.begin_read(shard, Consistency.LINEARIZABLE)
        if read_index is None or not engine.router.confirm_by_lease(read_index, CheckUnchanged([], namespace, keys)):
            return bytes_left
        reader = ReplicaReader(engine, shard, node.clock.monotonic_ns(), read_index)
        reader.check_namespace(namespace)
        for at, request in enumerate(gets):
            entry = reader.look_up(keys[at], namespace, counts_as_use=True)
            if entry is not None and entry.root:
                break  # A collection gets an error, and a bitmap must be assembled.
            request.replied = True
            replies.append(Reply(request.token, GetResult(Revision(reader.revision), entry), shard, read_index.index))
            node.env.activity.count_lookup(namespace, hit=entry is not None)
            bytes_left -= 0 if entry is None else len(entry.value)
            if bytes_left <= 0:
                break
        reader.report_hits()
    except RaftCacheError:
        pass  # The caller submits the remaining gets, and the engine waits or reports the error.
    return bytes_left
