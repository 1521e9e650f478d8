"""Compares the commands that Redis has run, and its modules, with what the cluster supports."""

import re
from collections.abc import Iterator
from contextlib import suppress

from raftcache.migration.preflight.findings import NotChecked, SetupFinding
from raftcache.migration.preflight.sides import ClusterSide, RedisSide
from raftcache.toolkit.output import join_names, printable

NAMES_SHOWN_MAX = 40

_OPERATIONAL = re.compile(
    rb"(acl|asking|bgrewriteaof|bgsave|cluster|commandlog|config|debug|failover|hotkeys|lastsave|latency|lolwut|migrate"
    rb"|module|pfdebug|pfselftest|psync|replconf|replicaof|restore-asking|save|shutdown|slaveof|sync|trimslots)(\|.*)?"
    rb"|client\|(capa|pause|unpause)|command\|docs|memory\|(doctor|malloc-stats|purge|stats)|script\|debug|.*\|help"
)
"""The commands that only replicas, Sentinel and the tools of operators send. So do those that Redis flags `admin`."""
_ENGINES = {b"lua"}
"""The modules that stand for something that raftcache has built in. Valkey runs scripts in one."""


def compare_commands(redis: RedisSide, cluster: ClusterSide) -> Iterator[SetupFinding]:
    """Looks for commands and subcommands that Redis has run since its start, and that the cluster lacks."""
    calls = {name: count for name, count in _calls(redis).items() if not _OPERATIONAL.fullmatch(name)}
    lacking = sorted(calls.keys() - cluster.commands, key=lambda name: (-calls[name], name))
    administrative = _administrative(redis, lacking)
    if used := [f"{_shown(name)} ({calls[name]:,})" for name in lacking if name not in administrative]:
        yield SetupFinding(f"Redis has run these, which are not supported (calls): {join_names(used, NAMES_SHOWN_MAX)}")


def compare_modules(redis: RedisSide, cluster: ClusterSide) -> Iterator[SetupFinding]:
    """Reports the loaded modules. Each module whose commands have been called gets a finding of its own."""
    modules = sorted(set(re.findall(rb"(?m)^module:name=([^,\r]+)", _section(redis, b"modules"))) - _ENGINES)
    others = []
    for module in modules:
        if used := _used_commands(redis, module):
            yield SetupFinding(
                f"{printable(module)} is in use ({join_names(used)}), but raftcache has no modules; these commands "
                "will fail, and the module's keys cannot be copied"
            )
        else:
            others.append(printable(module))
    if others:
        yield SetupFinding(f"not supported, but no use was seen: {join_names(others, NAMES_SHOWN_MAX)}")


def _section(redis: RedisSide, name: bytes) -> bytes:
    """Returns the text of a section of INFO. Unlike the fields of `RedisSide.info`, it may repeat a name."""
    return redis.ask(bytes, b"INFO", name)


def _calls(redis: RedisSide) -> dict[bytes, int]:
    """Returns how often Redis has run each command, by its name in lower case."""
    found = re.findall(rb"(?m)^cmdstat_([^:]+):calls=(\d+)", _section(redis, b"commandstats"))
    if not found:  # It would at least have counted the first INFO.
        raise NotChecked("Redis does not count its commands")
    return {name.lower(): int(count) for name, count in found if int(count)}


def _administrative(redis: RedisSide, names: list[bytes]) -> set[bytes]:
    """Returns those of the commands `names` that Redis flags `admin`, as far as it tells."""
    with suppress(NotChecked):
        rows = redis.ask(list, b"COMMAND", b"INFO", *names) if names else []
        return {row[0].lower() for row in rows if row and b"admin" in row[2]}
    return set()


def _used_commands(redis: RedisSide, module: bytes) -> list[str]:
    """Returns the commands of `module` that Redis has run, as far as it tells."""
    with suppress(NotChecked):
        names = redis.ask(list, b"COMMAND", b"LIST", b"FILTERBY", b"MODULE", module)
        return sorted(map(_shown, _calls(redis).keys() & {name.lower() for name in names}))
    return []


def _shown(name: bytes) -> str:
    return printable(name.upper().replace(b"|", b" "))
