"""The command `raftcache cluster top`, which polls a cluster for its load."""

import itertools
from dataclasses import replace

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.terminal import red, redraw, terminal_size, wrap
from raftcache.cli.top.keyboard import wait_for_quit
from raftcache.cli.top.view import top_document, top_text
from raftcache.clock import SystemClock
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, duration_option, target_options
from raftcache.toolkit.output import JSON, note, output_option, write_json


@click.command()
@target_options
@output_option
@click.option("--json", "as_json", is_flag=True, help="The same as -o json: one line for each sample.")
@duration_option("--interval", default="5s", help="Time between two samples.")
@click.option("-n", "--count", type=click.IntRange(1), metavar="N", help="Exit after N samples.")
def top(target: Target, output: str, as_json: bool, interval: float, count: int | None) -> None:
    """Show live rates of nodes, namespaces and shards.

    The rates cover the last 5 seconds on each node. In a terminal, the display refreshes until you press q. In a pipe,
    the samples are printed one after another. The command keeps running while nodes are down, and --timeout applies to
    each request.

    \b
    raftcache cluster top
    raftcache cluster top -n 1
    raftcache cluster top --json | jq '.namespaces[] | {name, hit_ratio}'
    """
    as_json = as_json or output == JSON
    poller = LoadPoller(target)
    for number in itertools.count(1):
        screen = None if as_json or count == 1 else terminal_size()
        try:
            cluster, load = poller.poll()
        except CliError as failure:
            if number in (1, count) or failure.code != ExitCode.UNAVAILABLE:
                raise
            # Old rates must not stay on the screen as if they were current.
            (redraw if screen else note)(wrap(failure.message, prefix=red("retrying: ")))
        else:
            document = top_document(cluster, load, SystemClock().wall_ms())
            if as_json:
                write_json("top", document)
            else:
                (click.echo if count == 1 else redraw)(top_text(cluster, document, screen.lines if screen else None))
        if number == count or wait_for_quit(interval):
            return


class LoadPoller:
    """Fetches a cluster's status and load again and again. It learns the addresses of all nodes, so it goes on when the
    node that the user has named is down.
    """

    def __init__(self, target: Target) -> None:
        self._target = target
        self._endpoints = target.endpoints
        self._cluster_id = 0

    def poll(self) -> tuple[admin_pb2.GetClusterResponse, admin_pb2.GetLoadResponse]:
        """Returns the cluster's status and its current load. Raises: `CliError`."""
        anywhere = replace(self._target, endpoints=self._endpoints)
        with translate_errors(writes=False), AdminClient(anywhere, self._cluster_id) as admin:
            cluster = admin.cluster()
            load = admin.read(admin_pb2.GetLoadRequest())
        advertised = self._target.usable_addresses(node.client_address for node in cluster.nodes)
        down = {node.client_address for node in cluster.nodes if not node.alive}
        known = dict.fromkeys((*self._target.endpoints, *advertised))
        self._endpoints = tuple(sorted(known, key=lambda address: address in down))
        self._cluster_id = cluster.cluster
        return cluster, load
