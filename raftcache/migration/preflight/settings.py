"""Compares the limits, the keyspace events and the ports."""

from collections.abc import Iterator

from raftcache.admin.v1 import admin_pb2
from raftcache.catalog.settings import EVENT_FLAGS, KEYSPACE_EVENTS, SETTINGS
from raftcache.config.quantities import format_size
from raftcache.migration.preflight.findings import NotChecked, SetupFinding
from raftcache.migration.preflight.sides import ClusterSide, RedisSide
from raftcache.migration.remote import key_counts
from raftcache.model.eviction_names import REDIS_POLICIES
from raftcache.toolkit.output import join_names, printable

_EVENTS = "notify-keyspace-events"


def compare_port(redis: RedisSide, cluster: ClusterSide) -> Iterator[SetupFinding]:
    """Looks for a port on which the cluster serves the kind of client that Redis has."""
    is_cluster = redis.info.get("cluster_enabled") == "1"
    setting, clients = ("listen.redis_cluster", "Redis Cluster") if is_cluster else ("listen.redis", "Redis")
    if not any(each.get(setting) for each in cluster.node_settings):
        address = "0.0.0.0:6380" if is_cluster else "0.0.0.0:6379"
        yield SetupFinding(f"no node accepts {clients} clients", node_settings={setting: address})


def compare_databases(redis: RedisSide, cluster: ClusterSide) -> Iterator[SetupFinding]:
    """Looks for databases that have keys, and whose number is too high for raftcache."""
    if not redis.info and cluster.mapping.only is None:
        raise NotChecked("Redis refuses INFO")
    if beyond := [str(each) for each in _databases(redis, cluster) if not cluster.mapping.has_namespace(each)]:
        yield SetupFinding(
            f"raftcache has only the databases 0 to 15, but Redis also uses {join_names(beyond)}; import each into a "
            f"free database, by ending the URL in /{beyond[0]} and adding --namespace redis-N"
        )


def compare_memory(redis: RedisSide, cluster: ClusterSide, *, follow: bool) -> Iterator[SetupFinding]:
    """Compares `maxmemory` and its policy with the limit and the policy of each destination."""
    bytes_max, policy = _memory_limit(redis)
    nearest = "volatile-lru" if policy.startswith("volatile") else "lru"
    eviction = REDIS_POLICIES.get(policy, nearest) if bytes_max else "none"
    mapping = cluster.mapping
    names = [mapping.namespace(each) for each in _databases(redis, cluster) if mapping.has_namespace(each)]
    existing = {each.name: each.settings for each in cluster.ask(admin_pb2.ListNamespacesRequest()).namespaces}
    commands, evicting = list[list[str]](), list[str]()
    for name in names:
        settings = existing.get(name, admin_pb2.NamespaceSettings())
        current = _eviction_of(settings)
        if follow and current != "none":
            evicting.append(name)
            current = "none"
        options = ["--max-bytes", format_size(bytes_max) if bytes_max else "none"] * (settings.bytes_max != bytes_max)
        options += ["--evict", eviction] * (current != eviction)
        if options:
            commands += [["namespace", "create", name]] * (name not in existing)
            commands.append(["namespace", "set", name, *options])
    if evicting:
        yield SetupFinding(
            "--follow cannot copy into a database with an eviction policy; before you start it, run",
            commands=[["namespace", "set", name, "--evict", "none"] for name in evicting],
        )
    if commands and not bytes_max:
        unused = f" (without it, {policy} has no effect in Redis)" * (policy != "noeviction")
        text = f"Redis has no maxmemory and never evicts{unused}, but the destination has a limit or evicts"
        yield SetupFinding(text, commands=commands)
    elif commands:
        caveats = ["the limit applies to each database here, so divide it if they must share it"] * (len(names) > 1)
        caveats += [f"{policy} is not supported, and {eviction} is the nearest policy"] * (policy not in REDIS_POLICIES)
        when = "only after the switch" if follow else "after the import, so that all keys fit"
        yield SetupFinding(f"Redis has {format_size(bytes_max)} with {policy}; set this {when}", caveats, commands)


def compare_events(redis: RedisSide, cluster: ClusterSide) -> Iterator[SetupFinding]:
    """Looks for keyspace events that Redis publishes and the cluster does not."""
    flags = printable(redis.setting(_EVENTS))
    if not {"K", "E"} & set(flags):
        return
    setting = SETTINGS[KEYSPACE_EVENTS]
    if unknown := "".join(each for each in flags if each not in "A" + EVENT_FLAGS):
        yield SetupFinding(f"raftcache has no events of the classes {unknown}")
    wanted = setting.to_number("".join(each for each in flags if each not in unknown))
    current = setting.to_number(cluster.run(b"CONFIG", b"GET", _EVENTS.encode())[1].decode())
    if wanted & ~current:
        # The setting applies to the whole cluster, whose other clients may rely on the current events.
        command = ["cluster", "set", KEYSPACE_EVENTS, setting.format(wanted | current)]
        yield SetupFinding(f"Redis publishes the keyspace events {flags}", commands=[command])


def _databases(redis: RedisSide, cluster: ClusterSide) -> list[int]:
    """Returns the databases of the import that have keys, or else the one that clients use by default."""
    only = cluster.mapping.only
    return [only] if only is not None else sorted(key_counts(redis.info)) or [0]


def _memory_limit(redis: RedisSide) -> tuple[int, str]:
    """Returns `maxmemory` and its policy. INFO comes first, because managed services often deny CONFIG."""
    size = redis.info.get("maxmemory") or printable(redis.setting("maxmemory"))
    policy = redis.info.get("maxmemory_policy", "").encode() or redis.setting("maxmemory-policy")
    if not size.isdecimal():
        raise NotChecked("Redis does not show maxmemory")
    return int(size), printable(policy)


def _eviction_of(settings: admin_pb2.NamespaceSettings) -> str:
    """Returns the policy of a namespace as `--evict` names it."""
    name = admin_pb2.Eviction.Name(settings.eviction or admin_pb2.EVICTION_NONE)
    return name.removeprefix("EVICTION_").lower().replace("_", "-")
