"""Which nodes a command asks when it is not told: those of the cluster that `raftcache dev` runs on this machine."""

import socket
from typing import TYPE_CHECKING

import click

from raftcache.cli.toolkit.dev_state import DEFAULT_TAG, all_tags, running_clusters
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.net.addresses import parse_address

if TYPE_CHECKING:
    from raftcache.cli.toolkit.options import Target

DEFAULT_ENDPOINT = "127.0.0.1:7400"
"""Where a node listens whose settings say nothing else."""
DEFAULT_ORIGIN = "the default address"
"""Where such endpoints come from."""
CONNECT_SECONDS = 1.0
"""For this machine to say whether anybody listens there, which it does at once."""


def find_endpoints(given: str | None) -> tuple[tuple[str, ...], str]:
    """Client addresses, and in words where they come from.

    Raises: `UsageError`, `ConfigError` for what is no list of addresses.
    """
    if given is not None:
        from raftcache.client.model.options import parse_endpoints

        return parse_endpoints(given), "--endpoints or RAFTCACHE_ENDPOINTS"
    clusters = {cluster.tag: cluster for cluster in running_clusters()}
    if len(clusters) > 1 and DEFAULT_TAG not in clusters:
        raise click.UsageError(
            f"there are several development clusters here ({', '.join(sorted(clusters))}): say which one with --endpoints; "
            "`raftcache dev ps` lists their addresses"
        )
    chosen = clusters.get(DEFAULT_TAG) or next(iter(clusters.values()), None)
    if chosen is not None:
        return chosen.endpoints, f"the development cluster {chosen.tag!r}"
    return (DEFAULT_ENDPOINT,), DEFAULT_ORIGIN


def require_cluster(target: "Target") -> None:
    """Raises: `CliError` where nobody has said that there is a cluster, and there is none: why wait for one?"""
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
            f"no cluster runs here: nobody listens on {address}",
            code=ExitCode.UNAVAILABLE,
            hint=f"{start}\n--endpoints or RAFTCACHE_ENDPOINTS names one that runs elsewhere",
        ) from None


def check_address(address: str, option: str) -> None:
    """Raises: `UsageError` where the peer address cannot be dialled."""
    try:
        parse_address(address, port_min=1, example_port=7401)
    except ValueError as error:
        raise click.UsageError(f'{option}: "{address}" {error}') from error
