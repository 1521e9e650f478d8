"""Names the command or option that somebody means by an unknown one: a typo, another store's name, or a former name.

A suggestion is only shown, and never run. So each command has one name, and no guess deletes anything.
"""

import difflib
import re
from collections.abc import Sequence

import click

from raftcache.toolkit.options import SHARED_OPTIONS

SYNONYMS: dict[str, tuple[str, ...]] = {
    "get": ("read", "mget", "getset", "getdel", "getex", "fetch", "show", "exists"),
    "put": ("set", "write", "store", "setnx", "setex", "mset"),
    "put KEY NEW --if-value EXPECTED": ("cas",),
    "put KEY VALUE --append": ("append",),
    "del": ("delete", "remove", "rm", "unset", "unlink"),
    "del --prefix PREFIX": ("del-range",),
    "del --all": ("flush", "flushdb", "flushall"),
    "scan": ("list", "ls", "keys", "range"),
    "scan --count": ("count", "dbsize"),
    "scan --random": ("random-key", "randomkey"),
    "incr": ("add", "incrby", "increment", "decr", "decrby"),
    "ttl KEY --set TTL": ("touch", "expire", "pexpire", "expireat"),
    "ttl KEY --set never": ("persist",),
    "watch": ("subscribe", "psubscribe"),
    "txn": ("transaction", "multi"),
    "lease show": ("lease timetolive",),
    "lock": ("elect", "campaign"),
    "status": ("health", "info", "ping", "endpoint", "alarm", "cluster health", "cluster info"),
    "cluster top": ("top", "stat", "stats", "monitor"),
    "cluster upgrade": ("upgrade",),
    "cluster restart": ("restart", "node restart"),
    "cluster set": ("config set",),
    "init": ("cluster create",),
    "node": ("nodes", "member", "members"),
    "node list": ("node status", "cluster nodes"),
    "node join": ("join", "cluster meet"),
    "node drain": ("drain", "cordon", "node cordon"),
    "node undrain": ("uncordon", "node uncordon"),
    "node decommission": ("decommission", "node leave", "cluster forget"),
    "shard": ("shards",),
    "shard locate": ("locate", "cluster keyslot"),
    "shard split": ("split",),
    "shard replicas move": ("move", "shard move"),
    "shard transfer-leader": ("leader", "move-leader", "shard leader", "cluster failover"),
    "jobs list --ended": ("jobs history",),
    "namespace": ("select", "ns"),
    "backup": ("snapshot",),
    "backup save": ("save", "bgsave", "backup create"),
    "backup verify": ("backup status",),
    "backup restore": ("restore",),
    "auth": ("acl", "rbac"),
    "auth login": ("login",),
    "auth logout": ("logout",),
    "auth profile": ("profile",),
    "auth whoami": ("whoami",),
    "auth user": ("user", "users"),
    "auth user add": ("adduser",),
    "auth user password": ("passwd", "password"),
    "auth role": ("role", "roles"),
    "auth token": ("token", "tokens"),
    "serve": ("start", "run", "server"),
    "debug bench": ("bench", "benchmark"),
    "debug bundle": ("support", "debug zip"),
    "debug log": ("log",),
    "debug recover": ("recover",),
    "debug verify": ("verify",),
    "dev": ("demo", "stop", "kill", "ps", "logs"),
    "dev ps": ("dev status",),
    "shell": ("cli", "repl", "console", "interactive"),
    "help": ("man", "doc", "docs"),
    "help membership": ("grow-and-shrink", "replica-count", "node-lost", "stuck-change"),
    "help tls": ("tls", "ssl", "ports"),
    "--version": ("version",),
    "--completion SHELL": ("completion",),
}
"""The other names that people try for each command. Without them, `set` would be corrected to `get`, not `put`."""

VERBS = (
    ("add", "create", "new", "join", "grant"),
    ("delete", "remove", "drop", "del", "rm", "revoke"),
    ("list", "ls", "ps"),
    ("show", "get", "describe", "info"),
)
"""Sets of synonymous verbs. For an unknown verb, the suggestion is its first synonym that the command group has."""

OPTION_SYNONYMS = {
    "--cacert": "--tls-ca",
    "--cert": "--tls-cert",
    "--key": "--tls-key",
    "-p": "--endpoints",
    "-w": "--output",
    "--write-out": "--output",
    "--expected-file": "--if-value-file",
    "--confirm": "--yes",
}
"""Maps options of etcdctl, redis-cli and earlier releases to their current `raftcache` equivalents."""

_REDIS_ONLY = re.compile(
    r"hm?[gs]et\w*|h(del|keys|vals|incrby)|b?[lr](push|pop)|smembers|[hlsxz](add|rem|len|card|range|scan)|eval|publish",
    re.IGNORECASE,
)
"""Matches the common Redis commands that have no `raftcache` subcommand."""

_SIMILARITY_MIN = 0.65
"""How similar a word must be to a command to count as a typo of it. `gte` scores 0.67 against `get`, and `promote` 0.62
against `remove`.
"""

_MEANT = {name: line for line, names in SYNONYMS.items() for name in names}


def find_command(ctx: click.Context, words: Sequence[str]) -> click.Context | None:
    """Returns a context for the command that `words` name, such as `("shard", "list")`, or None if there is none."""
    found = ctx.find_root()
    for word in words:
        command = found.command.get_command(found, word) if isinstance(found.command, click.Group) else None
        if command is None:
            return None
        found = click.Context(command, parent=found, info_name=word)
    return found


def subcommand_names(ctx: click.Context, words: Sequence[str]) -> list[str]:
    """Returns the commands of the group that `words` name, or none if they name no group."""
    found = find_command(ctx, words)
    return found.command.list_commands(found) if found and isinstance(found.command, click.Group) else []


def suggestion(ctx: click.Context, words: Sequence[str], *, typos: bool = True) -> str:
    """Returns a hint for the unknown command `words`, or an empty string.

    Each word is looked up as a synonym, so `member add` leads to `node join`. `typos` also allows a guess by spelling.
    """
    if _REDIS_ONLY.fullmatch(words[0]):
        return "Send it with a Redis client: see `raftcache help redis`."
    path: list[str] = []
    for word in words:
        names = subcommand_names(ctx, path)
        if not names or word.startswith("-"):
            break
        if meant := _by_meaning(ctx, path, word.lower()):
            path = meant
        elif typos and (near := difflib.get_close_matches(word, names, n=1, cutoff=_SIMILARITY_MIN)):
            path += near
        else:
            break
    return "" if path == list(words[: len(path)]) else f"Did you mean `raftcache {' '.join(path)}`?"


def with_option_synonym(error: click.NoSuchOption) -> click.UsageError:
    """Returns a "Did you mean" error if the command has the unknown option under another name, such as `--tls-ca` for
    `--cacert`. Otherwise it returns `error`.
    """
    assert error.ctx is not None, error.option_name
    command = error.ctx.command
    own = {name for parameter in command.params for name in parameter.opts}
    meant = OPTION_SYNONYMS.get(error.option_name, "")
    if meant in own or (isinstance(command, click.Group) and meant in SHARED_OPTIONS):
        return click.UsageError(f"No such option {error.option_name!r}. Did you mean {meant!r}?", error.ctx)
    return error


def _by_meaning(ctx: click.Context, path: list[str], word: str) -> list[str]:
    """Returns the words of the command for which `word` is a synonym in the group `path`, or an empty list."""
    if line := _MEANT.get(" ".join([*path, word])):
        return line.split()
    verbs = next((each for each in VERBS if word in each), ())
    for name in (word, *verbs):
        if name in subcommand_names(ctx, path):
            return [*path, name]
    # `cluster status` means `status`, but `backup del` does not mean `del`.
    return [word] if path == ["cluster"] and not verbs and word in subcommand_names(ctx, []) else []
