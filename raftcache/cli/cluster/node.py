"""`raftcache node`: lists, adds, drains, labels, replaces and removes the nodes of a cluster."""

from functools import partial

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.jobs import JobOptions, job_options
from raftcache.cli.cluster.status_view import find_nodes, node_document, nodes_text
from raftcache.toolkit import losses
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.endpoints import check_address
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, confirm, target_options, with_default_timeout, yes_option
from raftcache.toolkit.output import as_document, output_option, show

JOIN_SECONDS = 60.0
"""The default timeout of `join` and `replace`. It covers two RPCs, a change of the cluster metadata, and the 20 s that
the new node may take to set itself up.
"""
ELECTION_SECONDS = 10.0
"""Extra time for `replace` to retry while the catalog elects a leader. The replaced node may have been its leader."""

_nodes_argument = click.argument("names", metavar="NODE...", nargs=-1, required=True)


@click.group()
def node() -> None:
    """List, add, drain, replace and remove nodes.

    NODE is the name or id of a node. It can also be a host, which stands for all nodes with that `host` label.

    \b
    raftcache node list
    raftcache node join 10.0.0.4:7401        a running node that belongs to no cluster
    raftcache node replace n2 10.0.0.4:7401 --wait
    raftcache node drain n2 --wait
    raftcache node decommission n2 --dry-run
    """


@node.command("list")
@click.option("--wide", is_flag=True, help="Show all columns in full, with one line for each node.")
@target_options
@output_option
def list_(wide: bool, target: Target, output: str) -> None:
    """List the nodes of the cluster.

    \b
    raftcache node list
    raftcache node list -o json | jq -r '.nodes[] | select(.alive | not) | .name'
    """
    with translate_errors(writes=False), AdminClient(target) as admin:
        cluster = admin.cluster()
    show(output, "nodes", {"nodes": [node_document(each) for each in cluster.nodes]}, nodes_text(cluster, wide=wide))


@node.command()
@click.argument("peer_address")
@target_options
@output_option
@click.pass_context
def join(ctx: click.Context, peer_address: str, target: Target, output: str) -> None:
    """Add a new node, or all nodes of a host, to the cluster.

    PEER_ADDRESS is the address on which the node listens for other nodes. The node starts without data, and the cluster
    begins to move replicas to it after a minute. If something prevents this, the command reports the reason. If the
    node is already a member, the command updates its addresses.

    \b
    raftcache serve --data-dir ./n4 --name n4 --listen-client ... &
    raftcache node join 10.0.0.4:7401
    raftcache jobs list
    """
    check_address(peer_address, "PEER_ADDRESS")
    with translate_errors(writes=True), AdminClient(with_default_timeout(ctx, target, JOIN_SECONDS)) as admin:
        request = admin_pb2.JoinNodeRequest(peer_address=peer_address)
        joined = admin.retry_during_startup(lambda: admin.send(request))
    show(output, "node-join", as_document(joined, peer_address=peer_address), joined.description)


@node.command()
@_nodes_argument
@job_options
def drain(names: tuple[str, ...], options: JobOptions) -> None:
    """Move all leaderships off nodes or hosts, until `undrain`.

    A drained node keeps its replicas, and continues to vote and serve clients, but receives no new replicas. It remains
    drained after a restart.

    \b
    raftcache node drain n2 --wait --reason "firmware update"
    """
    _submit_node_job("drain", names, options)


@node.command()
@_nodes_argument
@job_options
def undrain(names: tuple[str, ...], options: JobOptions) -> None:
    """Allow drained nodes or hosts to lead shards again.

    \b
    raftcache node undrain n2
    """
    _submit_node_job("undrain", names, options)


@node.command()
@_nodes_argument
@yes_option
@job_options
def decommission(names: tuple[str, ...], yes: bool, options: JobOptions) -> None:
    """Move all replicas off nodes or hosts, then remove them.

    The nodes do not have to be running. The cluster chooses where the replicas go, and continues even if this command
    is interrupted. The command fails (exit code 6) if too few hosts would remain or the data would not fit. It asks for
    confirmation if a shard would no longer survive the failure of a zone or rack.

    List all nodes that you want to remove in one command, so that no replica moves twice. Stop the nodes when the job
    is done.

    \b
    raftcache node decommission n4 n5 --wait
    """
    _submit_node_job("decommission", names, options, yes=yes)


@node.command()
@_nodes_argument
@click.option("--zone", help="The zone. A shard's replicas are spread over zones.")
@click.option("--rack", help="The rack. Within a zone, replicas are spread over racks.")
@click.option("--host", help="The host. Two replicas of a shard are never placed on the same host.")
@yes_option
@job_options
def label(names: tuple[str, ...], yes: bool, options: JobOptions, **labels: str | None) -> None:
    """Set the zone, rack or host label of nodes or hosts.

    An empty value removes a label. The node settings node.zone, node.rack and node.host set the same labels, and take
    precedence. The command asks for confirmation if a shard would no longer survive the failure of a zone, rack or
    host.

    \b
    raftcache node label n1 n2 --zone eu-1a --rack r7
    """
    given = {name: value for name, value in labels.items() if value is not None}
    if not given:
        raise CliError("no label was specified", code=ExitCode.USAGE, hint="add --zone, --rack or --host")
    _submit_node_job("label", names, options, given, yes=yes)


def _submit_node_job(
    action: str, names: tuple[str, ...], options: JobOptions, labels: dict[str, str] | None = None, *, yes: bool = False
) -> None:
    """Submits the job `action` (drain, undrain, decommission or label) for the named nodes or hosts, and reports it."""
    with translate_errors(writes=not options.dry_run), AdminClient(options.target) as admin:
        cluster = admin.cluster()
        request = admin_pb2.ChangeNodesRequest(
            action=admin_pb2.NodeAction.Value(f"NODE_ACTION_{action.upper()}"),
            nodes=_resolve_nodes(admin, cluster, names, action, options),
            labels=labels,
            dry_run=True,
            key=options.key,
            reason=options.reason,
        )
        submit = partial(admin.send, request)
        if action == "decommission":
            loss = losses.of_leaving_nodes(cluster, request.nodes)
        else:
            loss = losses.of_labels(cluster, request.nodes, request.labels)
        if loss:
            # Nobody is asked about a change that the cluster refuses.
            admin.retry_during_startup(submit)
            confirm(loss, yes=yes or options.dry_run)
            admin.restart_deadline()
        request.dry_run = options.dry_run
        submitted = admin.retry_during_startup(submit)
    options.show_outcome(f"node-{action}", {}, submitted.description, [submitted.job])


def _resolve_nodes(
    admin: AdminClient,
    cluster: admin_pb2.GetClusterResponse,
    names: tuple[str, ...],
    action: str,
    options: JobOptions,
) -> list[int]:
    """Returns the ids of the named nodes or hosts.

    If they no longer exist because an earlier job with the same idempotency key removed them, it reports that job and
    ends the command.
    """
    try:
        return [found.node for name in names for found in find_nodes(cluster, name)]
    except CliError as failure:
        if failure.code != ExitCode.NOT_FOUND or not options.key or (job := admin.job(options.key).job).kind != action:
            raise
    options.show_outcome(f"node-{action}", {}, f"job {job.id}: {job.what} ({job.state} already)", [job.id])
    raise click.exceptions.Exit


@node.command()
@click.argument("name", metavar="NODE")
@click.argument("peer_address")
@click.option("--force", is_flag=True, help="Replace NODE even if it is working.")
@yes_option
@job_options
def replace(name: str, peer_address: str, force: bool, yes: bool, options: JobOptions) -> None:
    """Move all replicas of NODE to a new node, then remove NODE.

    PEER_ADDRESS is the address on which the new node or host listens for other nodes. A new host may run a different
    number of nodes than the old host. The new node may have the same name as NODE. If it has both the same name and the
    same peer address, it replaces NODE automatically and you do not need this command.

    The command fails (exit code 6) if the new node already holds replicas or does not have enough disk space, or if
    NODE is still working and you omit --force. It asks for confirmation if a shard would no longer survive the failure
    of a zone or rack. The cluster continues the replacement even if this command is interrupted.

    \b
    raftcache serve --data-dir ./n4 --name n4 --listen-client ... &
    raftcache node replace n2 10.0.0.4:7401 --wait
    """
    check_address(peer_address, "PEER_ADDRESS")
    target = with_default_timeout(click.get_current_context(), options.target, JOIN_SECONDS)
    with translate_errors(writes=not options.dry_run), AdminClient(target) as admin:
        cluster = admin.cluster()
        nodes = _resolve_nodes(admin, cluster, (name,), "replace", options)
        request = admin_pb2.ReplaceNodeRequest(
            nodes=nodes,
            force=force,
            peer_address=peer_address,
            dry_run=True,
            key=options.key,
            reason=options.reason,
        )
        submit = partial(admin.send, request)
        submitted = admin.retry_during_startup(submit, longer_seconds=ELECTION_SECONDS)
        confirm(losses.of_labels(cluster, nodes, submitted.labels), yes=yes or options.dry_run)
        if not options.dry_run:
            request.dry_run = False
            admin.restart_deadline()
            submitted = admin.retry_during_startup(submit, longer_seconds=ELECTION_SECONDS)
    options.show_outcome("node-replace", {}, submitted.description, list(submitted.jobs))


@node.command()
@click.argument("name", metavar="NODE")
@click.option("--dry-run", is_flag=True, help="Check the change without making it.")
@target_options
@output_option
def remove(name: str, dry_run: bool, target: Target, output: str) -> None:
    """Remove a node or host that holds no replicas.

    The node does not have to be running. If it still holds replicas, the command fails (exit code 6). Use `raftcache
    node decommission` to move the replicas first.

    \b
    raftcache node remove n2
    """
    with translate_errors(writes=not dry_run), AdminClient(target) as admin:
        cluster = admin.cluster()
        holders = {replica.node for shard in cluster.shards for replica in shard.replicas}
        # Those with replicas first: if a node refuses, none has been removed.
        found = sorted(find_nodes(cluster, name), key=lambda each: each.node not in holders)
        requests = [admin_pb2.RemoveNodeRequest(node=each.node, dry_run=dry_run) for each in found]
        description = "\n".join(admin.send(request).description for request in requests)
    ids = [str(each.node) for each in found]
    document = {"node": ids[0], "nodes": ids, "dry_run": dry_run, "description": description}
    show(output, "node-remove", document, description)
