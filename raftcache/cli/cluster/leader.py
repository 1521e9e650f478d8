"""`raftcache shard transfer-leader`: transfers the leadership of a shard without failing a request."""

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.status_view import find_node, find_shard
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, target_options
from raftcache.toolkit.output import output_option, show


@click.command("transfer-leader")
@click.argument("shard", type=click.IntRange(0, 2**31))
@click.option("--to", "to", metavar="NODE", help="The new leader. Default: the voter that is most up to date.")
@target_options
@output_option
def transfer_leader(shard: int, to: str | None, target: Target, output: str) -> None:
    """Transfer the leadership of SHARD to another voter.

    The command returns when the new leader has taken over. The cluster may later move the leadership again to keep
    leaders evenly distributed.

    \b
    raftcache shard transfer-leader 1
    raftcache shard transfer-leader 1 --to n2
    """
    with translate_errors(writes=True), AdminClient(target) as admin:
        cluster = admin.cluster()
        find_shard(cluster, shard)
        request = admin_pb2.TransferLeaderRequest(shard=shard)
        if to is not None:
            request.target_node = find_node(cluster, to).node
        description = admin.send(request).description
    show(output, "leader-transfer", {"shard": shard, "description": description}, description)
