"""Chooses the endpoints of a command: those that were given, those of a local development cluster, or the default
address.
"""

import socket
from typing import TYPE_CHECKING

import click

from raftcache.cli.toolkit.dev_state import DEFAULT_TAG, all_tags, running_clusters
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.net.addresses import parse_address

if TYPE_CHECKING:
    from raftcache.cli.toolkit.options import Target

DEFAULT_ENDPOINT = "127.0.0.1:7400"
"""The client address of a node with default settings."""
DEFAULT_ORIGIN = "the default address"
"""The value of `Target.origin` when nothing named a cluster and `DEFAULT_ENDPOINT` is used."""
CONNECT_SECONDS = 1.0
"""Timeout for checking whether anything listens on the default address. On loopback the result is immediate."""


def find_endpoints(given: str | None) -> tuple[tuple[str, ...], str]:
    """Returns the client addresses to use, and a phrase that says where they come from. `given` is the value of
    `--endpoints`.

    Raises: `UsageError` if several development clusters could be meant; `ConfigError` if `given` is malformed.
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
    """Fails at once if the user named no cluster and nothing listens on the default address, instead of retrying until
    the timeout. Raises: `CliError`.
    """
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
    """Checks that `address` is a valid `host:port` to connect to. Raises: `UsageError` that names `option`."""
    try:
        parse_address(address, port_min=1, example_port=7401)
    except ValueError as error:
        raise click.UsageError(f'{option}: "{address}" {error}') from error
