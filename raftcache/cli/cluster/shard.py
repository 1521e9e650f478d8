"""`raftcache shard`: lists and splits the shards, and shows which shard and nodes hold a key."""

from dataclasses import replace

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.jobs import JobOptions, job_options
from raftcache.cli.cluster.replicas import CALL_SECONDS
from raftcache.cli.cluster.status_view import find_shard, node_name, serving_shards, shard_document, shards_text
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import (
    Target,
    key_option,
    keys_options,
    reject_extra_arguments,
    take_key,
    target_options,
)
from raftcache.toolkit.output import as_document, bytes_document, output_option, show


@click.group()
def shard() -> None:
    """List and split shards, and move replicas and leaders.

    \b
    raftcache shard list
    raftcache shard locate user:7
    raftcache shard split 1 --wait
    raftcache shard replicas move 1 n2 n4 --wait
    """


@shard.command("list")
@click.option(
    "--all",
    "show_all",
    is_flag=True,
    help="Also list the catalog (shard 0), and shards that are being filled or were closed by a split.",
)
@click.option("--wide", is_flag=True, help="Show all columns in full, with one line for each shard.")
@target_options
@output_option
def list_(show_all: bool, wide: bool, target: Target, output: str) -> None:
    """List the shards with their sizes, leaders and replicas.

    \b
    raftcache shard list
    raftcache shard list -o json | jq '.shards[] | {shard, leader_name, keys}'
    """
    with translate_errors(writes=False), AdminClient(target) as admin:
        cluster = admin.cluster()
    shards = list(cluster.shards) if show_all else serving_shards(cluster)
    document = {"shards": [shard_document(cluster, each) for each in shards]}
    show(output, "shards", document, shards_text(cluster, shards, wide=wide))


@shard.command()
@click.argument("words", metavar="KEY", nargs=-1)
@key_option
@keys_options
@output_option
def locate(words: tuple[str, ...], key_b64: bytes | None, target: Target, output: str) -> None:
    """Show a key's slot, shard and nodes. The key does not have to exist.

    \b
    raftcache shard locate user:7
    raftcache shard locate '{user7}.name'      keys with the same {tag} share a slot
    """
    left = list(words)
    key = take_key(left, key_b64)
    reject_extra_arguments(left)
    with translate_errors(writes=False), AdminClient(target) as admin:
        location = admin.query(admin_pb2.LocateKeyRequest(key=key, namespace=target.namespace))
        cluster = admin.cluster()
    found = find_shard(cluster, location.shard)
    names = [node_name(cluster, replica.node) for replica in found.replicas]
    led_by = node_name(cluster, found.leader_node) if found.leader else None
    document = as_document(location, key=bytes_document(key), leader_name=led_by, replica_names=names)
    text = f"slot {location.slot}, shard {location.shard}, leader {led_by or 'NONE'}, replicas on {', '.join(names)}"
    show(output, "location", document, text)


@shard.command()
@click.argument("number", metavar="SHARD", type=click.IntRange(0, 2**31))
@click.option("--at", type=click.IntRange(0, 16383), metavar="SLOT", help="The first slot of the second half.")
@click.option(
    "--by",
    type=click.Choice(["keys", "load"]),
    help="Divide the keys evenly (the default), or the recent requests.",
)
@job_options
def split(number: int, at: int | None, by: str | None, options: JobOptions) -> None:
    """Split SHARD into two new shards without downtime.

    The command submits a job that copies the shard's keys into the new shards. Clients see no errors, but writes pause
    briefly in the final step. Until that step, you can stop the job with `raftcache jobs cancel`. The old shard is
    deleted ten minutes after the split. Shards cannot be merged again.

    \b
    raftcache shard split 1 --dry-run            shows where the shard would be split
    raftcache shard split 1 --wait               shows progress on standard error
    raftcache shard split 1 --by load
    raftcache shard split 1 --at 4096
    """
    if at is not None and by is not None:
        raise click.UsageError("--at and --by both choose the slot: specify only one of them")
    request = admin_pb2.SplitShardRequest(
        shard=number, at=at, by_load=by == "load", dry_run=options.dry_run, key=options.key, reason=options.reason
    )
    call = replace(options.target, timeout=min(options.target.timeout, CALL_SECONDS))
    with translate_errors(writes=not options.dry_run), AdminClient(call) as admin:
        if not options.key:  # A repeated command finds its job, even if the shard is gone by then.
            find_shard(admin.cluster(), number)
        submitted = admin.send(request)
    options.show_outcome("split", {"shard": number, "at": submitted.at}, submitted.description, [submitted.job])
