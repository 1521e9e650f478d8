"""`raftcache status`: shows the whole cluster, with an exit code that monitoring can use."""

import sys
from collections.abc import Callable

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.status_view import status_document, status_text
from raftcache.cli.terminal import redraw
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, duration, target_options
from raftcache.toolkit.output import JSON, note, output_option, write_json
from raftcache.toolkit.signals import sleep


@click.command()
@target_options
@output_option
@click.option("-w", "--watch", is_flag=True, help="Repeat until Ctrl-C; --timeout applies to each request.")
@click.option(
    "--interval", type=duration, metavar="DURATION", default="2s", show_default=True, help="Interval of --watch."
)
def status(target: Target, output: str, watch: bool, interval: float) -> None:
    """Show the cluster's status and any problems.

    The output begins with the number of additional node failures that the cluster can tolerate, followed by any
    problems and what to do about them. It then summarizes nodes, jobs and shards. For more columns, use `raftcache node
    list` and `raftcache shard list`.

    The exit code is 0 if the cluster is healthy, 5 if it has a problem or a node is restarting, and 4 if no node
    responds.

    \b
    raftcache status
    raftcache status --watch
    raftcache status -o json | jq -r '.problems[]'
    raftcache status -o json | jq '.shards[] | select(.leader == null) | .shard'
    """
    if not watch:
        cluster = _fetch_cluster(target)
        _print_status(cluster, output, click.echo)
        _hint_at_other_nodes(cluster, target)
        if not cluster.healthy:
            sys.exit(ExitCode.UNHEALTHY)
        return
    while True:
        try:
            cluster = _fetch_cluster(target)
        except CliError as failure:
            # Keep watching, so that the user sees the cluster come back.
            note(f"raftcache: {failure.message}")
        else:
            _print_status(cluster, output, redraw)
        sleep(interval)


def _fetch_cluster(target: Target) -> admin_pb2.GetClusterResponse:
    """Returns the status from the endpoint that reaches most of the cluster. Raises: `CliError` if no node responds."""
    with translate_errors(writes=False), AdminClient(target) as admin:
        return admin.cluster()


def _print_status(cluster: admin_pb2.GetClusterResponse, output: str, show: Callable[[str], None]) -> None:
    if output == JSON:
        write_json("status", status_document(cluster))
    else:
        show(status_text(cluster))


def _hint_at_other_nodes(cluster: admin_pb2.GetClusterResponse, target: Target) -> None:
    """Suggests asking the unreachable nodes directly, if a shard seems to have lost its majority."""
    unasked = [
        node.client_address for node in cluster.nodes if not node.alive and node.client_address not in target.endpoints
    ]
    if cluster.failure_tolerance < 0 and unasked:
        note(
            "the node that responded may be cut off from a working majority; "
            f"`raftcache status --endpoints {','.join(unasked)}` queries the nodes that it cannot reach"
        )
