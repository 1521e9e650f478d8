"""CONFIG GET and CONFIG SET, for the few Redis settings that clients and tools use.

`maxmemory` and `maxmemory-policy` are the quota and the eviction policy of the selected database, and are kept in the
cluster metadata, as is `notify-keyspace-events`. Every other setting is changed on all running nodes, each until its restart.

CONFIG SET checks all its values before it changes any.
"""

import re
from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.catalog.namespaces import NamespaceChange
from raftcache.catalog.settings import EVENT_FLAGS, KEYSPACE_EVENTS, SETTINGS
from raftcache.config.settings import LimitsSection
from raftcache.errors import OutcomeUnknown, RaftCacheError
from raftcache.gateway.redis.commands.database_changes import DatabaseChange, change_author, rights_check
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.commands.info import visible_memory_limit
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.state.databases import DATABASE_SETTINGS, EVICTIONS, MAXMEMORY, MAXMEMORY_POLICY
from raftcache.gateway.redis.state.slow_log import SETTING_RANGES
from raftcache.redis.commands.arguments import DATABASES
from raftcache.redis.protocol.patterns import GlobPattern
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError, refusal, text
from raftcache.redis.runtime.command_table import RedisCommand, RequiredRight
from raftcache.redis.runtime.pacing import DeferredReply, Done, Steps
from raftcache.redis.runtime.syntax import STRINGS, parse_integer

SETTING_PATTERN_BYTES_MAX: Final = 128
"""CONFIG GET truncates patterns to this length, which is several times the longest name of a setting."""

_EVENTS: Final = "notify-keyspace-events"
_CHANGEABLE: Final = (*DATABASE_SETTINGS, _EVENTS, *SETTING_RANGES)
_UNITS: Final = {"": 1, "b": 1, "k": 10**3, "kb": 1 << 10, "m": 10**6, "mb": 1 << 20, "g": 10**9, "gb": 1 << 30}


def _config_get(client: RedisClient, globs: list[bytes]) -> object:
    bytes_max, policy = visible_memory_limit(client)
    settings = {
        "appendfsync": "always",
        "appendonly": "yes",
        "cluster-enabled": "yes" if client.mode == "cluster" else "no",
        "databases": "1" if client.mode == "cluster" else str(DATABASES),
        MAXMEMORY: str(bytes_max),
        MAXMEMORY_POLICY: policy,
        "maxclients": str(client.env.limiter.limits.connections_max),
        _EVENTS: SETTINGS[KEYSPACE_EVENTS].format(client.services.notifier.setting),
        "proto-max-bulk-len": str(client.env.limits.value_bytes_max),
        "save": "",
        "timeout": "0",
        **client.env.slow_log.settings(),
    }
    return client.env.pacer.deferred_reply(_matching_settings(settings, globs))


def _matching_settings(settings: dict[str, str], globs: list[bytes]) -> Steps:
    found: set[str] = set()
    for glob in globs:
        pattern = GlobPattern(glob[:SETTING_PATTERN_BYTES_MAX].lower())
        found.update([name for name in settings if pattern.matches(name.encode())])
        yield
    return {name.encode(): value.encode() for name, value in settings.items() if name in found}


def _check_config_set(limits: LimitsSection, pairs: list[bytes]) -> None:
    """Raises `InvalidRequest` for a setting that cannot be changed."""
    if not len(pairs) % 2 and any(text(name).lower() not in _CHANGEABLE for name in pairs[::2]):
        raise refusal(
            f"ERR CONFIG SET changes only {', '.join(_CHANGEABLE)}; see `raftcache config` for other settings"
        )


def _config_set(client: RedisClient, pairs: list[bytes]) -> object:
    """Runs CONFIG SET. The deferred reply is OK once the shards and the running nodes have the new values.

    Raises: `CommandError` if a value is invalid, or a setting is named twice.
    """
    if len(pairs) % 2:
        raise CommandError(SYNTAX_ERROR)
    values: dict[str, str] = {}
    for name, value in zip(pairs[::2], pairs[1::2], strict=True):
        if text(name).lower() in values:
            raise _invalid(text(name), "duplicate parameter")
        values[text(name).lower()] = text(value)
    of_nodes = [_node_change(client, name, value) for name, value in values.items() if name not in DATABASE_SETTINGS]
    of_database = NamespaceChange(
        _parse_memory(values[MAXMEMORY]) if MAXMEMORY in values else None,
        eviction=EVICTIONS[_parse_policy(values[MAXMEMORY_POLICY])] if MAXMEMORY_POLICY in values else None,
    )
    namespace, changes_database = client.namespace, of_database != NamespaceChange()
    detail = " ".join([f"{setting} {value}" for setting, value in values.items()])

    def proceed(done: Done, outcome: object = "OK") -> None:
        if of_nodes and outcome == "OK":
            try:
                of_nodes.pop()(partial(proceed, done))
            except RaftCacheError as error:
                proceed(done, OutcomeUnknown(error.message) if len(values) > len(of_nodes) + 1 else error)
            return
        where = f"namespace {namespace}: " if changes_database else ""
        client.access.record_change("redis.config|set", where + detail, outcome)
        done(outcome)

    def start(done: Done) -> None:
        if changes_database:
            change = partial(client.services.databases.with_settings, namespace, of_database)
            DatabaseChange(client, [b"config", b"set", *pairs], [namespace], change, partial(proceed, done)).attempt()
        else:
            proceed(done)

    return DeferredReply(start)


def _node_change(client: RedisClient, name: str, value: str) -> Callable[[Done], None]:
    """Returns a function that changes a setting of all nodes. Raises: `CommandError` for an invalid value."""
    if name == _EVENTS:
        if value.strip("A" + EVENT_FLAGS):
            raise _invalid(name, "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")
        authorize = rights_check(client, [b"config", b"set", name.encode(), value.encode()])
        return partial(client.services.notifier.set_event_flags, value, change_author(client), authorize)
    no_integer = str(_invalid(name, "argument couldn't be parsed into an integer"))
    number, (lo, hi) = parse_integer(value.encode("utf-8", "surrogateescape"), no_integer), SETTING_RANGES[name]
    if not lo <= number <= hi:
        raise _invalid(name, f"argument must be between {lo} and {hi} inclusive")
    return partial(client.env.slow_log.set_on_all_nodes, name, number)


def _parse_memory(value: str) -> int:
    """Parses a `maxmemory` value such as `100mb` into bytes.

    Raises: `CommandError` if the value is malformed, or is a bare number so small that its unit was probably forgotten.
    """
    match = re.fullmatch(r"([0-9]+)([a-z]*)", value.lower())
    if match is None or match[2] not in _UNITS:
        raise _invalid(MAXMEMORY, "argument must be a memory value")
    size = int(match[1]) * _UNITS[match[2]]
    if not match[2] and 0 < size < _UNITS["mb"]:  # Redis warns below the same size.
        raise _invalid(
            MAXMEMORY,
            f"a limit below 1mb needs an explicit unit, because it may evict all keys: write {size}b or {size}mb",
        )
    return size


def _parse_policy(value: str) -> str:
    """Returns a `maxmemory-policy` in lower case. Raises: `CommandError` if Redis has no such policy."""
    if value.lower() not in EVICTIONS:
        raise _invalid(MAXMEMORY_POLICY, f"argument(s) must be one of the following: {', '.join(EVICTIONS)}")
    return value.lower()


def _invalid(name: str, reason: str) -> CommandError:
    """Returns Redis' error for a CONFIG SET whose value for the setting `name` is refused for `reason`."""
    return CommandError(f"ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}")


_FLAGS: Final = "noscript loading stale"

COMMANDS: Final[list[RedisCommand]] = [
    gateway_command("config|get", _FLAGS, STRINGS, _config_get, RequiredRight.USER),
    gateway_command(
        "config|set",
        f"admin {_FLAGS}",
        STRINGS.at_least(2).with_check(_check_config_set),
        _config_set,
        RequiredRight.SETTINGS,
    ),
]
