"""Connects the commands on keys to a cluster, and completes keys in a shell."""

import socket
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace

import click

from raftcache.client.model.options import Consistency
from raftcache.client.sync_client import Client
from raftcache.errors import RaftCacheError
from raftcache.net.addresses import parse_address
from raftcache.toolkit.dev_state import all_tags
from raftcache.toolkit.endpoints import DEFAULT_ORIGIN
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.target import Target, build_target

CONNECT_SECONDS = 1.0
"""Timeout for checking whether anything listens on the default address. On loopback the result is immediate."""
COMPLETION_SECONDS = 1.0
"""Timeout of the scan that completes a key when the user presses TAB."""
COMPLETIONS_MAX = 50
HINT_SECONDS = 1.0
"""Timeout of the request with which `redis_hint` checks whether Redis database 0 exists."""

shell_clients: dict[tuple[Target, Consistency], Client] | None = None
"""The open clients that `raftcache shell` reuses between commands, to save connecting and opening a session each time.
It is None outside the shell, where each command opens its own.
"""


def require_cluster(target: Target) -> None:
    """Raises `CliError` without retrying if no cluster was named and nothing listens on the default address."""
    # A command that has added the nodes' own addresses has found its cluster already.
    if target.origin != DEFAULT_ORIGIN or len(target.endpoints) > 1:
        return
    (address,) = target.endpoints
    try:
        socket.create_connection(parse_address(address), CONNECT_SECONDS).close()
    except OSError:
        start = "`raftcache dev` starts a cluster on this machine"
        if all_tags():
            start = "all nodes of the development cluster are dead: `raftcache dev start` brings them back"
        raise CliError(
            f"no cluster is running here: nothing is listening on {address}",
            code=ExitCode.UNAVAILABLE,
            hint=f"{start}\nfor a cluster that runs elsewhere, use --endpoints or RAFTCACHE_ENDPOINTS",
        ) from None


def open_client(target: Target, consistency: Consistency = "linearizable") -> AbstractContextManager[Client]:
    """Returns a context manager with a client of the cluster `target`. Inside `raftcache shell` the client stays open
    for later commands.

    The client sends everything to the given endpoints, which forward to the leaders. The nodes' own addresses may be
    unreachable from here, as with containers, and one more hop does not matter to a command.

    Raises: `CliError` if no endpoints were given and no cluster runs on this machine.
    """
    require_cluster(target)
    kept = shell_clients.get((target, consistency)) if shell_clients is not None else None
    client = kept or Client(**target.client_arguments(), routing="gateway", consistency=consistency)
    if shell_clients is None:
        return client
    shell_clients[target, consistency] = client
    return nullcontext(client)


def first_key(target: Target, namespace: str, prefix: bytes | None = None) -> bytes | None:
    """Returns the first key of `namespace` that begins with `prefix`, or None. Unlike the statistics, this cannot miss the
    latest writes. Raises: `CliError`, `RaftCacheError`.
    """
    with open_client(replace(target, namespace=namespace)) as client:
        return next((entry.key for entry in client.scan(prefix=prefix, limit=1, keys_only=True)), None)


def redis_hint(target: Target) -> str:
    """Returns a hint to try `--namespace redis-0`, for a command that has found no key in the default namespace.

    Returns "" if the command used another namespace, `redis-0` does not exist, the user has no right in it, or the
    request fails.
    """
    if target.namespace not in ("", "default"):
        return ""
    try:
        with open_client(replace(target, namespace="redis-0")) as client:
            found = client.shard_map(timeout=HINT_SECONDS).namespace_found
    except (CliError, RaftCacheError):
        return ""
    return "the keys of Redis clients are in other namespaces: --namespace redis-0 reads database 0" if found else ""


def close_shell_clients() -> None:
    """Closes the clients that the shell has kept, so that its next command connects anew."""
    while shell_clients:
        shell_clients.popitem()[1].close()


def complete_key(ctx: click.Context, parameter: click.Parameter, incomplete: str) -> list[str]:
    """Returns the shell completions of a key, or none if the cluster does not respond at once."""

    if ctx.params.get(parameter.name or "") and "..." not in (parameter.metavar or ""):
        return []
    try:
        target = build_target(ctx, may_prompt=False)
        namespace = ctx.params.get("namespace") or target.namespace
        with open_client(replace(target, timeout=COMPLETION_SECONDS, namespace=namespace)) as client:
            entries = client.scan(prefix=incomplete, limit=COMPLETIONS_MAX, keys_only=True)
            return [entry.key.decode() for entry in entries if entry.key.isascii() and entry.key.decode().isprintable()]
    except (CliError, click.ClickException, RaftCacheError):
        return []
