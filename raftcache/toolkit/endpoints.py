"""Chooses the endpoints of a command that names none: those of a local development cluster, or the default address."""

import click

from raftcache.net.addresses import parse_address
from raftcache.toolkit.dev_state import DEFAULT_TAG, running_clusters

DEFAULT_ENDPOINT = "127.0.0.1:7400"
"""The client address of a node with default settings."""
DEFAULT_ORIGIN = "the default address"
"""The value of `Target.origin` when nothing named a cluster and `DEFAULT_ENDPOINT` is used."""


def find_default_endpoints() -> tuple[tuple[str, ...], str]:
    """Returns the default endpoints and their origin. Raises: `UsageError` if several clusters could be meant."""
    clusters = {cluster.tag: cluster for cluster in running_clusters()}
    if len(clusters) > 1 and DEFAULT_TAG not in clusters:
        raise click.UsageError(
            f"there are several development clusters here ({', '.join(sorted(clusters))}): select one with "
            "--endpoints; `raftcache dev ps` lists their addresses"
        )
    chosen = clusters.get(DEFAULT_TAG) or next(iter(clusters.values()), None)
    if chosen is not None:
        return chosen.endpoints, f"the development cluster {chosen.tag!r}"
    return (DEFAULT_ENDPOINT,), DEFAULT_ORIGIN


def check_address(address: str, option: str) -> None:
    """Checks that `address` is a valid `host:port` to connect to. Raises: `UsageError` that names `option`."""
    try:
        parse_address(address, port_min=1, example_port=7401)
    except ValueError as error:
        raise click.UsageError(f'{option}: "{address}" {error}') from error
