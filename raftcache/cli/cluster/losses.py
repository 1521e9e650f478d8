"""Says how much data or failure tolerance a change would cost, for `toolkit.options.confirm`.

Each function returns a sentence, or "" if nothing is lost. An amount that is unknown counts as a loss.
"""

from collections import Counter
from collections.abc import Collection

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.toolkit.output import format_bytes, plural

ZONES_MIN = 3
"""The fewest zones in which a shard can keep its majority whichever of them fails."""

_EVICTION_REACH = {admin_pb2.EVICTION_UNSPECIFIED: 0, admin_pb2.EVICTION_NONE: 0, admin_pb2.EVICTION_TTL: 1}
"""Ranks the policies by the keys that they may evict. Those that may evict any key have `_ANY_KEY`."""
_ANY_KEY = 2


# --- Data -------------------------------------------------------------------------------------------------------------


def of_drop(namespace: admin_pb2.Namespace) -> str:
    """Returns what dropping `namespace` deletes."""
    return f"this deletes namespace {namespace.name} for good, which holds {_content(namespace)}"


def of_settings(namespace: admin_pb2.Namespace, change: admin_pb2.NamespaceSettings) -> str:
    """Returns what `namespace` evicts because `change` lowers a limit or lets it evict more kinds of keys.

    A full cache is often a little above its limit, so a limit that stays or rises costs nothing.
    """
    old, new = namespace.settings, admin_pb2.NamespaceSettings()
    new.MergeFrom(old)
    new.MergeFrom(change)
    if _reach(new) <= _reach(old):
        for limit in ("bytes_max", "keys_max"):
            if 0 < getattr(old, limit) <= getattr(new, limit):
                new.ClearField(limit)
    if _reach(new) and (new.bytes_max or new.keys_max) and (namespace.statistics_hidden or namespace.silent_shards):
        return f"this may evict keys of namespace {namespace.name}, which holds {_content(namespace)}"
    return _eviction(namespace, new, added_keys=0, added_bytes=0)


def of_writes(namespace: admin_pb2.Namespace, *, keys: int, size_bytes: int) -> str:
    """Returns what `namespace` evicts to make room for new keys, as far as its statistics are known."""
    return _eviction(namespace, namespace.settings, added_keys=keys, added_bytes=size_bytes)


def _eviction(
    namespace: admin_pb2.Namespace, settings: admin_pb2.NamespaceSettings, *, added_keys: int, added_bytes: int
) -> str:
    """Returns what `namespace` evicts of its present keys under `settings`, assuming that they are of equal size."""
    usage = (namespace.keys, added_keys, settings.keys_max), (namespace.used_bytes, added_bytes, settings.bytes_max)
    share = min(1, max(((used + added - limit) / used for used, added, limit in usage if used and limit), default=0))
    if share <= 0 or not _reach(settings):
        return ""
    keys = plural(max(1, round(share * namespace.keys)), "key")
    amount = f"{'about' if _reach(settings) == _ANY_KEY and not added_keys else 'up to'} {keys} ({share:.0%})"
    return f"this evicts {amount} of namespace {namespace.name}, which holds {_content(namespace)}"


def _reach(settings: admin_pb2.NamespaceSettings) -> int:
    """Returns the rank of the eviction policy in `_EVICTION_REACH`."""
    return _EVICTION_REACH.get(settings.eviction, _ANY_KEY)


def _content(namespace: admin_pb2.Namespace) -> str:
    """Returns how many keys and bytes `namespace` holds, as a phrase."""
    if namespace.statistics_hidden:
        return "an amount that you may not see"
    known = f"{plural(namespace.keys, 'key')} in {format_bytes(namespace.used_bytes)}"
    silent = len(namespace.silent_shards)
    return f"{known}, not counting {plural(silent, 'shard')} that did not report" if silent else known


# --- Failure tolerance ------------------------------------------------------------------------------------------------


def of_replica_count(cluster: admin_pb2.GetClusterResponse, count: int) -> str:
    """Returns the failure tolerance that shards lose if each keeps only `count` voters."""
    after = (count - 1) // 2
    higher = [before for shard in cluster.shards if (before := (len(_voters(shard)) - 1) // 2) > after]
    if not higher:
        return ""
    return (
        f"this leaves {plural(len(higher), 'shard')} with {plural(count, 'replica')} each, "
        f"and lowers their failure tolerance from {max(higher)} to {after}"
    )


def of_leaving_replica(
    cluster: admin_pb2.GetClusterResponse, shard: admin_pb2.Shard, *, node: int, target_node: int
) -> str:
    """Returns the failure tolerance that `shard` loses if its replica on `node` moves to `target_node`, or is removed
    if that is 0.
    """
    before = _voters(shard)
    if node not in before:
        return ""
    if not target_node and len(before) % 2:
        tolerance = len(before) // 2
        return f"this lowers the failure tolerance of shard {shard.shard} from {tolerance} to {tolerance - 1}"
    zone = _vital_zone(cluster, before - {node} | {target_node})
    if zone and not _vital_zone(cluster, before):
        return f"after this, shard {shard.shard} no longer survives the failure of zone {zone}"
    return ""


def of_leaving_nodes(cluster: admin_pb2.GetClusterResponse, nodes: Collection[int]) -> str:
    """Returns the failure tolerance that the cluster loses without `nodes`. Their replicas move, so only zones count."""
    zones = {each.node: each.zone for each in cluster.nodes if each.zone and each.state != "leaving"}
    before, after = len(set(zones.values())), len({zone for node, zone in zones.items() if node not in nodes})
    if before >= ZONES_MIN > after:
        return f"this leaves {after} of {before} zones, so the cluster no longer survives the failure of a zone"
    return ""


def _voters(shard: admin_pb2.Shard) -> set[int]:
    """Returns the nodes of the voters that `shard` is to keep."""
    return {replica.node for replica in shard.replicas if replica.membership == "voter"}


def _vital_zone(cluster: admin_pb2.GetClusterResponse, voters: set[int]) -> str:
    """Returns a zone without which the nodes `voters` have no majority, or "" if there is none."""
    zones = Counter(each.zone for each in cluster.nodes if each.node in voters)
    return next((zone for zone, count in zones.items() if zone and 2 * count >= zones.total()), "")
