"""The command INFO, with the field names and the order of Redis. The order matters, because `redis-cli` takes the
first field whose name contains the one that it looks for.

The numbers of keys, bytes, expiries and evictions come from the shards. Every other field describes this node.

Every user may call INFO, because client libraries do when they connect. A user without the privilege `monitor` sees no
counters of the node, and only the databases that it may read entirely.
"""

import mmap
import os
import secrets
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.gateway.redis.commands.databases import KeyCounts, count_keys
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.multi_shard import FanoutRounds, start_fanout
from raftcache.gateway.redis.state.client_socket import NoSocket
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.pubsub.subscriptions import PATTERN, PLAIN, SHARDED
from raftcache.redis.commands.arguments import namespace_of_database
from raftcache.redis.protocol.replies import text, verbatim
from raftcache.redis.runtime.command_table import RedisCommand, RequiredRight
from raftcache.redis.runtime.pacing import DeferredReply
from raftcache.redis.runtime.syntax import STRINGS
from raftcache.version import VERSION

REDIS_VERSION: Final = "7.4.0"
"""The Redis version that raftcache reports. It is the lowest with which redis-py allows its client-side cache. The
tests compare replies with that version.
"""
COUNT_TIMEOUT_MS: Final = 500
"""How long INFO waits for the shards' key counts before it replies without them. It is short, because clients send INFO
when they connect, also while shards have no leader.
"""

_DEFAULT_SECTIONS: Final[list[str]] = [
    "server",
    "clients",
    "memory",
    "persistence",
    "stats",
    "replication",
    "cpu",
    "errorstats",
    "cluster",
    "keyspace",
]

InfoFields = dict[str, object]


class _RemovalTotals:
    """Totals of expired and evicted keys that never fall, although a flush resets the counts of the shards."""

    def __init__(self) -> None:
        self.expired = 0
        self.evicted = 0
        self._seen: dict[int, KeyCounts] = {}
        """The counts that each database's namespace had when it was last counted."""

    def update(self, database: int, counts: KeyCounts) -> None:
        """Adds the keys that have expired or were evicted in `database` since its last counts."""
        seen = self._seen.get(database)
        if seen is None or seen.namespace < counts.namespace:
            seen = self._seen[database] = KeyCounts(counts.namespace)
        if seen.namespace == counts.namespace:
            self.expired += max(0, counts.expired - seen.expired)
            self.evicted += max(0, counts.evicted - seen.evicted)
            seen.expired, seen.evicted = max(seen.expired, counts.expired), max(seen.evicted, counts.evicted)


class InfoCommand:
    """Implements the Redis command INFO for one node."""

    def __init__(self) -> None:
        self._run_id = secrets.token_hex(20)
        self._removals = _RemovalTotals()
        """The totals of expired and evicted keys that INFO reports on the standalone port. The cluster port keeps no
        totals: it counts only this node's own shards, and shards move between nodes.
        """
        self._peak_bytes: dict[str, int] = {}
        """The highest `used_memory` that INFO has reported on each kind of port: `standalone` or `cluster`."""

    def command(self) -> RedisCommand:
        return gateway_command("info", "loading stale", STRINGS.at_least(0), self._serve, RequiredRight.USER)

    def _serve(self, client: RedisClient, sections: list[bytes]) -> object:
        """Returns the reply to INFO. It is deferred if a requested section needs key counts from the shards."""
        named = {text(section).lower() for section in sections} or {"default"}
        wanted = named | set(_DEFAULT_SECTIONS) if named & {"default", "all", "everything"} else set(named)
        if named & {"all", "everything"}:
            wanted.add("commandstats")
        if not client.access.may_monitor():
            wanted -= {"stats", "cpu", "commandstats", "errorstats"}
        # A client that asks for the counts by name would misread a reply without them.
        needs_counts = bool(named & {"keyspace", "memory"})
        is_in_script = isinstance(client.connection, NoSocket)
        if not wanted & {"keyspace", "memory", "stats"} or (is_in_script and not needs_counts):
            return self._reply(client, wanted, None)
        counts: dict[int, KeyCounts] = {}

        def on_counted(done: Callable[[object], None], failure: object) -> None:
            done(failure if failure and needs_counts else self._reply(client, wanted, None if failure else counts))

        count = partial(_count_databases, client, counts)
        timeout_ms = client.env.settings.deadline_ms if needs_counts else COUNT_TIMEOUT_MS
        return DeferredReply(lambda done: start_fanout(client, count, timeout_ms, partial(on_counted, done)))

    def _reply(self, client: RedisClient, wanted: set[str], counts: dict[int, KeyCounts] | None) -> object:
        """Builds the `wanted` sections. `counts` has the key counts by database, or is None if they were not fetched."""
        env, times = client.env, os.times()
        clients = visible_clients(client) if "clients" in wanted else []
        sections: dict[str, InfoFields] = {
            "Server": self._server_section(client),
            "Clients": {
                "connected_clients": len(clients),
                "maxclients": env.limiter.limits.connections_max,
                "blocked_clients": sum(each.is_blocked() for each in clients),
                "tracking_clients": sum(each in client.tracker.clients for each in clients),
                "pubsub_clients": sum(bool(each.subscriptions) for each in clients),
                "watching_clients": sum(bool(each.transaction.watched) for each in clients),
            },
            "Memory": self._memory_section(client, counts) if "memory" in wanted else {},
            "Persistence": {
                **_loading_fields(client),
                "rdb_bgsave_in_progress": 0,
                "aof_enabled": 1,
                "aof_rewrite_in_progress": 0,
            },
            "Stats": self._stats_section(client, counts) if "stats" in wanted else {},
            "Replication": {"role": "master", "connected_slaves": 0, "master_repl_offset": 0},
            "CPU": {"used_cpu_sys": f"{times.system:.6f}", "used_cpu_user": f"{times.user:.6f}"},
            "Commandstats": _commandstats_section(client) if "commandstats" in wanted else {},
            "Errorstats": {f"errorstat_{text(name)}": f"count={count}" for name, count in env.stats.errors.items()},
            "Cluster": {"cluster_enabled": int(client.mode == "cluster")},
        }
        if counts is not None:
            sections["Keyspace"] = {
                f"db{database}": f"keys={each.keys},expires={each.expiring},avg_ttl=0"
                for database, each in counts.items()
                if each.keys
            }
        shown = [
            f"# {title}\r\n" + "".join([f"{name}:{value}\r\n" for name, value in fields.items()])
            for title, fields in sections.items()
            if title.lower() in wanted
        ]
        return verbatim("\r\n".join(shown), client.protocol)

    def _server_section(self, client: RedisClient) -> InfoFields:
        clock, system = client.env.clock, os.uname()
        uptime_s = (clock.monotonic_ns() - client.env.started_ns) // NS_PER_SECOND
        return {
            "redis_version": REDIS_VERSION,
            "raftcache_version": VERSION,
            "raftcache_cluster": client.env.gateway.routes.cluster(),
            "redis_mode": client.mode,
            "os": f"{system.sysname} {system.release} {system.machine}",
            "arch_bits": 64,
            "process_id": os.getpid(),
            "run_id": self._run_id,
            "tcp_port": client.connection.local_address.rpartition(":")[2] or "0",
            "server_time_usec": clock.wall_ms() * 1000,
            "uptime_in_seconds": uptime_s,
            "uptime_in_days": uptime_s // 86_400,
        }

    def _memory_section(self, client: RedisClient, counts: dict[int, KeyCounts] | None) -> InfoFields:
        """Returns the section `Memory`. Without `counts`, it has only the selected database's limit and policy."""
        fields: InfoFields = {}
        if counts is not None:
            used_bytes = sum([each.used_bytes for each in counts.values()])
            fields.update(_size_fields("used_memory", used_bytes))
            if client.access.may_monitor():
                peak_bytes = self._peak_bytes[client.mode] = max(used_bytes, self._peak_bytes.get(client.mode, 0))
                fields.update(_size_fields("used_memory_rss", _resident_bytes()))
                fields.update(_size_fields("used_memory_peak", peak_bytes))
        bytes_max, policy = visible_memory_limit(client)
        fields.update(_size_fields("maxmemory", bytes_max))
        fields["maxmemory_policy"] = policy
        databases = client.services.databases
        number = databases.number_of(client.namespace) if client.access.may_monitor() else None
        if number is not None and (causes := databases.catalog.limited_by(number)):
            fields["maxmemory_limited_by"] = "; ".join(causes)
        return fields

    def _stats_section(self, client: RedisClient, counts: dict[int, KeyCounts] | None) -> InfoFields:
        """Returns the section `Stats`. Without `counts`, it lacks the numbers of expired and evicted keys."""
        env, stats = client.env, client.env.stats
        fields: InfoFields = {
            "total_connections_received": stats.connections_total,
            "total_commands_processed": sum([each.calls for each in stats.commands.values()]),
            "instantaneous_ops_per_sec": stats.calls_per_second(env.clock.monotonic_ns()),
            "total_net_input_bytes": stats.input_bytes,
            "total_net_output_bytes": stats.output_bytes,
            "rejected_connections": stats.rejected_connections,
        }
        if counts is not None:
            removals = _RemovalTotals() if client.mode == "cluster" else self._removals
            for database, each in counts.items():
                removals.update(database, each)
            fields["expired_keys"], fields["evicted_keys"] = removals.expired, removals.evicted
        rest: InfoFields = {
            "evicted_clients": stats.evicted_clients,
            "keyspace_hits": stats.hits,
            "keyspace_misses": stats.misses,
            "pubsub_channels": client.services.pubsub.subscribed_count(PLAIN),
            "pubsub_patterns": client.services.pubsub.subscribed_count(PATTERN),
            "pubsubshard_channels": client.services.pubsub.subscribed_count(SHARDED),
            "tracking_total_keys": len(client.tracker.table),
            "tracking_total_items": client.tracker.table.item_count,
            "tracking_total_prefixes": client.tracker.prefix_count(),
            "total_error_replies": stats.error_replies,
        }
        return fields | rest


def visible_clients(client: RedisClient) -> list[ClientState]:
    """Returns all clients of this node if `client` has the privilege `monitor`, and otherwise those of its user."""
    clients, user = client.services.connected.values(), client.access.permissions.user_id
    if client.access.may_monitor():
        return list(clients)
    return [each for each in clients if each.access.permissions.user_id == user]


def visible_memory_limit(client: RedisClient) -> tuple[int, str]:
    """Returns `maxmemory` and `maxmemory-policy` of the client's database. A user with neither a right in that database
    nor the privilege `monitor` gets the defaults for a new database instead.
    """
    is_visible = client.access.may_monitor() or client.access.has_right_in(client.namespace)
    return client.services.databases.memory_limit(client.namespace if is_visible else None)


def _count_databases(client: RedisClient, counts: dict[int, KeyCounts]) -> FanoutRounds:
    """Stores in `counts` the key counts of each existing database that the client may see, one database at a time."""
    counts.clear()
    for database, namespace in list(client.services.databases.existing().items()):
        readable = client.access.permissions.in_namespace(namespace_of_database(database)).readable
        if not (readable.everything or client.access.may_monitor()):
            continue
        replies = yield count_keys(client, namespace.number)
        counts[database] = KeyCounts(namespace.number)
        counts[database].add(replies)
    return None


def _commandstats_section(client: RedisClient) -> InfoFields:
    fields: InfoFields = {}
    for method, each in client.env.stats.commands.items():
        name, took_us = method.removeprefix("redis."), each.took_ns // 1000
        if name != "unknown":
            fields[f"cmdstat_{name}"] = (
                f"calls={each.calls},usec={took_us},usec_per_call={took_us / each.calls:.2f},"
                f"rejected_calls=0,failed_calls={each.failed_calls}"
            )
    return fields


def _size_fields(name: str, size: int) -> InfoFields:
    """Returns two INFO fields: `name` with `size` in bytes, and `name_human` with a readable form such as `1.50M`."""
    unit = min(5, max(0, size.bit_length() - 1) // 10)
    return {name: size, f"{name}_human": f"{size / (1 << 10 * unit):.2f}{'BKMGTP'[unit]}" if unit else f"{size}B"}


def _resident_bytes() -> int:
    """Returns the resident memory of this process in bytes, or 0 if the system does not report it."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    except OSError:
        return 0


def _loading_fields(client: RedisClient) -> InfoFields:
    """Returns the fields that say whether this node is still recovering, and how long that will take.

    Clients such as ioredis send nothing while `loading` is 1. So it is set only while a shard waits for this node. Work
    during which requests are served, by this node or by others, is reported as `async_loading`.
    """
    engine = client.env.node.engine
    unfinished = [] if engine is None else engine.repair.recovery_progress.current()
    if engine is None or not unfinished:
        return {"loading": 0, "async_loading": 0}
    blocking = [progress for progress in unfinished if engine.repair.recovery_progress.holds_up_a_shard(progress)]
    shown = (blocking or unfinished)[0]
    return {
        "loading": int(bool(blocking)),
        "async_loading": int(not blocking),
        "loading_loaded_perc": f"{shown.percent:.2f}",
        "loading_eta_seconds": shown.seconds_left or 1,  # Redis too reports 1 until it knows its rate.
    }
