"""An in-process cluster for the tests of slow and full disks."""

from raftcache.model.ids import ShardId
from raftcache.shard.raft_groups.leader_transfer import LEAD_NS_MIN, UNWILLING_TICKS
from raftcache.shard.raft_groups.log_latency import WORST_WINDOW_NS
from tests.framework.nodes.cluster import CATALOG, SETTINGS, SHARD, InProcessCluster, InProcessNode

SHARDS = (CATALOG, SHARD, ShardId(2))
HOME_TICKS = (WORST_WINDOW_NS + LEAD_NS_MIN) // SETTINGS.raft.tick_ns + 2 * UNWILLING_TICKS


def cluster(**options: object) -> tuple[InProcessCluster, InProcessNode]:
    """Returns three nodes that sync in a thread, and the preferred leader of shard 1, which leads all shards."""
    nodes = InProcessCluster(3, shards=2, sync_inline_below_us=-1, **options)  # type: ignore[arg-type]
    home = nodes[nodes[1].engine.metadata.shards[SHARD].replicas[0].node]
    for shard in SHARDS:
        nodes.make_leader(home, shard)
    return nodes, home
