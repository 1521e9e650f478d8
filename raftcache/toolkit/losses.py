"""Says how much data or failure tolerance a change would cost, for `toolkit.options.confirm`.

Each function `of_...` returns a sentence, or "" if nothing is lost. An amount that is unknown counts as a loss.
"""

from collections import Counter
from collections.abc import Collection, Mapping

from raftcache.admin.v1 import admin_pb2
from raftcache.model.ids import CATALOG_SHARD
from raftcache.model.labels import LABELS
from raftcache.toolkit.output import format_bytes, plural

_EVICTION_REACH = {
    admin_pb2.EVICTION_UNSPECIFIED: 0,
    admin_pb2.EVICTION_NONE: 0,
    admin_pb2.EVICTION_TTL: 1,
    admin_pb2.EVICTION_VOLATILE_LRU: 1,
    admin_pb2.EVICTION_VOLATILE_S3FIFO: 1,
}
"""Ranks policies by what they may evict: 0 for nothing, 1 for keys with a TTL, and `_ANY_KEY` if unlisted."""
_ANY_KEY = 2


# --- Data -------------------------------------------------------------------------------------------------------------


def of_drop(namespace: admin_pb2.Namespace) -> str:
    """Returns a warning that says how much data dropping `namespace` deletes."""
    return f"this permanently deletes namespace {namespace.name}, which holds {_content(namespace)}"


def of_emptying(namespace: admin_pb2.Namespace) -> str:
    """Returns a warning that says how much data emptying `namespace` deletes."""
    return f"this deletes all keys of namespace {namespace.name}, which holds {_content(namespace)}"


def of_replacement(namespace: admin_pb2.Namespace) -> str:
    """Returns a warning that says how much data a restore in place takes away from the clients of `namespace`."""
    return f"this replaces namespace {namespace.name}, which holds {_content(namespace)}; the old keys are kept under another name, and its locks are released"


def may_hold_keys(namespace: admin_pb2.Namespace) -> bool:
    """Returns whether `namespace` has keys, or is not known to be empty."""
    return bool(namespace.keys or namespace.statistics_hidden or namespace.silent_shards)


def of_settings(namespace: admin_pb2.Namespace, change: admin_pb2.NamespaceSettings) -> str:
    """Returns a warning if `change` may make `namespace` evict stored keys, or else "". The cause is a lower limit, or a
    policy that may evict more kinds of keys.

    An unchanged or raised limit alone causes no warning, because a full cache is often a little above its limit.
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
    at_limit = _eviction(namespace, new, added_keys=0, added_bytes=0)
    return at_limit or (_possible_eviction(namespace, new) if _reach(new) > _reach(old) else "")


def of_writes(namespace: admin_pb2.Namespace, *, keys: int, size_bytes: int) -> str:
    """Returns a warning if adding `keys` keys of `size_bytes` in total would make `namespace` evict stored keys, or
    else "". It judges by the namespace's known statistics.
    """
    at_limit = _eviction(namespace, namespace.settings, added_keys=keys, added_bytes=size_bytes)
    return at_limit or (_possible_eviction(namespace, namespace.settings) if namespace.limited_by else "")


def of_import(namespace: admin_pb2.Namespace) -> str:
    """Returns a warning if an import of unknown size may evict keys from `namespace`, or else ""."""
    return _possible_eviction(namespace, namespace.settings)


def _possible_eviction(namespace: admin_pb2.Namespace, settings: admin_pb2.NamespaceSettings) -> str:
    """Returns a warning that says when `namespace` evicts under `settings`, or "" if it has no policy or no keys."""
    limits = [format_bytes(settings.bytes_max)] if settings.bytes_max else []
    limits += [plural(settings.keys_max, "key")] if settings.keys_max else []
    limits += ["the space on its nodes"]
    if _reach(settings) and may_hold_keys(namespace):
        keys = "keys" if _reach(settings) == _ANY_KEY else "keys with a TTL"
        return f"this evicts {keys} if namespace {namespace.name} outgrows {' or '.join(limits)}; it holds {_content(namespace)}"
    return ""


def _eviction(
    namespace: admin_pb2.Namespace, settings: admin_pb2.NamespaceSettings, *, added_keys: int, added_bytes: int
) -> str:
    """Returns a warning that says how much `namespace` would evict under `settings` once the new keys are
    added, or "" if none. The amount is in the unit of the exceeded limit, because keys may differ widely in size.
    """
    keys = min(namespace.keys, namespace.keys + added_keys - settings.keys_max) if settings.keys_max else 0
    size = (
        min(namespace.used_bytes, namespace.used_bytes + added_bytes - settings.bytes_max) if settings.bytes_max else 0
    )
    excesses = [(keys / namespace.keys, plural(keys, "key"))] if keys > 0 else []
    excesses += [(size / namespace.used_bytes, format_bytes(size))] if size > 0 else []
    if not excesses or not _reach(settings):
        return ""
    share, excess = max(excesses)
    amount = f"{'about' if _reach(settings) == _ANY_KEY and not added_keys else 'up to'} {excess} ({share:.0%})"
    warning = f"this evicts {amount} of namespace {namespace.name}, which holds {_content(namespace)}"
    return warning if _reach(settings) == _ANY_KEY else f"{warning}; it {over_limit_outcome(settings)}"


def over_limit_outcome(settings: admin_pb2.NamespaceSettings) -> str:
    """Returns what a namespace with `settings` does while it exceeds its limit, as a phrase without its subject."""
    if _reach(settings) == _ANY_KEY:
        return "evicts the excess"
    if _reach(settings):
        return "evicts only keys with a TTL, and rejects writes while the other keys exceed the limit"
    return "rejects writes"


def _reach(settings: admin_pb2.NamespaceSettings) -> int:
    """Returns which keys the eviction policy may evict: 0 for none, 1 for those with a TTL, or `_ANY_KEY`."""
    return _EVICTION_REACH.get(settings.eviction, _ANY_KEY)


def _content(namespace: admin_pb2.Namespace) -> str:
    """Returns how many keys and bytes `namespace` holds, as a phrase."""
    if namespace.statistics_hidden:
        return "an amount of data that you are not permitted to see"
    known = f"{plural(namespace.keys, 'key')} in {format_bytes(namespace.used_bytes)}"
    silent = len(namespace.silent_shards)
    return f"{known}, not counting {plural(silent, 'shard')} that did not report" if silent else known


# --- Failure tolerance ------------------------------------------------------------------------------------------------


def of_replica_count(cluster: admin_pb2.GetClusterResponse, count: int) -> str:
    """Returns a warning if shards would survive fewer failures with only `count` voters each, or else ""."""
    after = (count - 1) // 2
    higher = {
        shard: before
        for shard, voters in _voters_by_shard(cluster).items()
        if (before := (len(voters) - 1) // 2) > after
    }
    if not higher:
        return ""
    return (
        f"this leaves {_count_shards(higher)} with {plural(count, 'replica')} each, "
        f"and lowers their failure tolerance from {max(higher.values())} to {after}"
    )


def of_voter_change(cluster: admin_pb2.GetClusterResponse, shard: admin_pb2.Shard, *, old: int, new: int) -> str:
    """Returns a warning if `shard` would survive fewer failures after losing its voter on the node `old` and gaining
    one on `new`, or else "". Either may be 0, for no node.
    """
    before = _voters(shard)
    if old and old not in before:
        return ""
    if not new and len(before) % 2:
        tolerance = len(before) // 2
        return f"this lowers the failure tolerance of shard {shard.shard} from {tolerance} to {tolerance - 1}"
    for label in LABELS:
        domains = _domains(cluster, label)
        if (risk := _risk((before | {new}) - {old, 0}, domains, label)) and not _risk(before, domains, label):
            return f"after this, shard {shard.shard} {risk}"
    return ""


def of_labels(cluster: admin_pb2.GetClusterResponse, nodes: Collection[int], labels: Mapping[str, str]) -> str:
    """Returns a warning if `labels` on `nodes` or their successors would lower the failure tolerance, or else ""."""
    changed = admin_pb2.GetClusterResponse(nodes=cluster.nodes)
    for each in changed.nodes:
        if each.node in nodes:
            for label, value in labels.items():
                setattr(each, label, value)
    groups = _voters_by_shard(cluster)
    for label in LABELS:
        before, after = _domains(cluster, label), _domains(changed, label)
        risks: dict[str, list[int]] = {}
        for shard, voters in groups.items():
            if not _risk(voters, before, label):
                risks.setdefault(_risk(voters, after, label), []).append(shard)
        if lost := [f"{_count_shards(shards)} {risk}" for risk, shards in risks.items() if risk]:
            return f"after this, {' and '.join(lost)}"
    return ""


def of_leaving_nodes(cluster: admin_pb2.GetClusterResponse, nodes: Collection[int]) -> str:
    """Returns a warning if removing `nodes` would lower the failure tolerance under any placement, or else ""."""
    before = {each.node for each in cluster.nodes if each.state != "leaving"}
    sizes = {shard: len(voters) for shard, voters in _voters_by_shard(cluster).items()}
    for label in ("zone", "rack"):
        at_risk = {
            size
            for size in set(sizes.values())
            if _can_spread(cluster, size, before, label) and not _can_spread(cluster, size, before - set(nodes), label)
        }
        if lost := [shard for shard, size in sizes.items() if size in at_risk]:
            return f"after this, {_count_shards(lost)} would not survive the failure of a {label}"
    return ""


def _count_shards(shards: Collection[int]) -> str:
    """Returns a phrase such as `3 shards and the catalog`."""
    count = sum(shard != CATALOG_SHARD for shard in shards)
    return " and ".join(
        ([plural(count, "shard")] if count else []) + (["the catalog"] if CATALOG_SHARD in shards else [])
    )


def _voters_by_shard(cluster: admin_pb2.GetClusterResponse) -> dict[int, set[int]]:
    """Returns the nodes with a voter, for the catalog and each shard that owns slots."""
    return {each.shard: _voters(each) for each in cluster.shards if each.ranges or each.shard == CATALOG_SHARD}


def _voters(shard: admin_pb2.Shard) -> set[int]:
    """Returns the ids of the nodes that have a voter of `shard`. Voters that are leaving do not count."""
    return {replica.node for replica in shard.replicas if replica.membership == "voter"}


def _domains(cluster: admin_pb2.GetClusterResponse, label: str) -> dict[int, str]:
    """Maps each node id to the value of its `label` (zone, rack or host), or to "" if that is unknown."""
    if label == "host":
        return {each.node: each.host or str(each.node) for each in cluster.nodes}
    if label == "rack":
        return {each.node: each.rack and f"{each.zone}/{each.rack}".lstrip("/") for each in cluster.nodes}
    return {each.node: each.zone for each in cluster.nodes}


def _risk(voters: set[int], domains: Mapping[int, str], label: str) -> str:
    """Returns a warning phrase if the failure of one zone, rack or host could cost `voters` their majority, or else "".
    `label` says which of the three, and `domains` maps each node to its value of that label.
    """
    counts = Counter(domains.get(node, "") for node in voters)
    unknown = counts.pop("", 0)
    name, most = max(counts.items(), key=lambda item: item[1], default=("", 0))
    if 2 * most >= len(voters):
        return f"would not survive the failure of {label} {name}"
    if 2 * (most + unknown) >= len(voters):
        return f"may not survive the failure of a {label}, because a node does not have that label"
    return ""


def _can_spread(cluster: admin_pb2.GetClusterResponse, voters: int, nodes: set[int], label: str) -> bool:
    """Returns whether a shard's voters can be placed on `nodes`, one per host, so that each zone or rack has fewer than
    half of them. `voters` is their number, and `label` is `zone` or `rack`.
    """
    domains, hosts = _domains(cluster, label), _domains(cluster, "host")
    sizes = Counter({hosts[node]: domains[node] for node in nodes if domains[node]}.values())
    return sum(min(size, (voters - 1) // 2) for size in sizes.values()) >= voters
