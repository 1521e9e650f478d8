"""`raftcache shard replicas`: adds, removes, moves or promotes one replica of a shard.

The cluster records the change as a job, and the shard's leader carries it out. Only the cluster decides what is safe;
the command submits the job and reports its outcome.
"""

from dataclasses import replace

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.jobs import JobOptions, job_options
from raftcache.cli.cluster.status_view import find_node, find_shard
from raftcache.toolkit import losses
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import confirm, yes_option

CALL_SECONDS = 10.0
"""Timeout for submitting the job. Waiting for it to end may take much longer."""


@click.group()
def replicas() -> None:
    """Add, remove, move or promote one replica of a shard.

    Each command submits a job, which the shard's leader carries out. Use --wait to wait for the job to finish. A new
    replica becomes a voter only after it has caught up. A change that would put the shard's majority at risk is
    rejected (exit code 6), and a change that lowers its failure tolerance requires confirmation. NODE is the name or id
    of a node.

    \b
    raftcache shard replicas move 1 n2 n4 --dry-run     shows the fault tolerance before and after
    raftcache shard replicas move 1 n2 n4 --wait        shows progress on standard error
    """


_shard_argument = click.argument("shard", type=click.IntRange(0, 2**31))
_node_argument = click.argument("node")


@replicas.command()
@_shard_argument
@_node_argument
@yes_option
@job_options
def add(shard: int, node: str, yes: bool, options: JobOptions) -> None:
    """Add a replica of SHARD on NODE.

    \b
    raftcache shard replicas add 1 n4 --wait
    """
    _submit_replica_job("add", shard, node, None, options, yes=yes)


@replicas.command()
@_shard_argument
@_node_argument
@yes_option
@job_options
def remove(shard: int, node: str, yes: bool, options: JobOptions) -> None:
    """Remove the replica of SHARD from NODE.

    \b
    raftcache shard replicas remove 1 n4 --dry-run
    """
    _submit_replica_job("remove", shard, node, None, options, yes=yes)


@replicas.command()
@_shard_argument
@_node_argument
@click.argument("to")
@yes_option
@job_options
def move(shard: int, node: str, to: str, yes: bool, options: JobOptions) -> None:
    """Move the replica of SHARD from NODE to another node.

    The shard keeps its failure tolerance during the move.

    \b
    raftcache shard replicas move 1 n2 n4 --wait --timeout 5m
    """
    _submit_replica_job("move", shard, node, to, options, yes=yes)


@replicas.command()
@_shard_argument
@_node_argument
@yes_option
@job_options
def promote(shard: int, node: str, yes: bool, options: JobOptions) -> None:
    """Turn the learner of SHARD on NODE into a voter.

    \b
    raftcache shard replicas promote 1 n4
    """
    _submit_replica_job("promote", shard, node, None, options, yes=yes)


def _submit_replica_job(action: str, shard: int, node: str, to: str | None, options: JobOptions, *, yes: bool) -> None:
    """Submits the job `action` for the replica of `shard` on `node`, and reports it. `to` is the target of a move."""
    call = replace(options.target, timeout=min(options.target.timeout, CALL_SECONDS))
    with translate_errors(writes=False), AdminClient(call) as admin:
        cluster = admin.cluster()
        found = find_shard(cluster, shard)
        request = admin_pb2.ChangeReplicasRequest(
            shard=shard,
            action=admin_pb2.ReplicaAction.Value(f"REPLICA_ACTION_{action.upper()}"),
            node=find_node(cluster, node).node,
            dry_run=True,
            key=options.key,
            reason=options.reason,
        )
        if to is not None:
            request.target_node = find_node(cluster, to).node
        old, new = (request.node, request.target_node) if action in ("remove", "move") else (0, request.node)
        loss = losses.of_voter_change(cluster, found, old=old, new=new)
        if loss and not options.dry_run:
            # Nobody is asked about a change that the cluster refuses.
            admin.send(request)
        confirm(loss, yes=yes or options.dry_run)
        request.dry_run = options.dry_run
        admin.restart_deadline()
        with translate_errors(writes=not options.dry_run):
            submitted = admin.send(request)
    options.show_outcome("replica-change", {"shard": shard, "action": action}, submitted.description, [submitted.job])
