"""`raftcache init`: creates a cluster from fresh nodes, with one call to one of them."""

import time
from contextlib import suppress
from dataclasses import replace

import click

from raftcache.admin.v1 import admin_pb2, auth_pb2
from raftcache.auth.roles import check_name
from raftcache.catalog.settings import parse_replica_count
from raftcache.cli.cluster.status_view import serving_shards
from raftcache.client.model.credentials import Credentials
from raftcache.errors import (
    NotInCluster,
    OutcomeUnknown,
    PreconditionFailed,
    RaftCacheError,
    Unauthenticated,
    Unavailable,
)
from raftcache.model.ids import SHARDS_MAX
from raftcache.toolkit.admin_client import AdminClient, without_unknown_credentials
from raftcache.toolkit.endpoints import check_address
from raftcache.toolkit.exits import CliError, EndpointsFailed, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.new_password import PasswordSource, new_password_options, require_private_connection
from raftcache.toolkit.options import Target, target_options, with_default_timeout
from raftcache.toolkit.output import note, output_option, plural, show

INIT_SECONDS = 60.0
"""The default timeout of `init`, before the extra time per shard."""
INIT_SHARD_SECONDS = 1.0
"""The time that each shard adds to the default timeout of `init`, for creating and syncing its replicas. The nodes' own
timeout allows half as much per shard.
"""
INIT_ATTEMPTS = 3
"""The most attempts at `Init` while its outcome is unknown. A node may seem dead during `Init`, because all nodes of
its host create their logs on one disk at once.
"""
LEADERS_SECONDS = 10.0
"""How long `init` waits for every shard to elect its first leader. That usually takes one or two seconds."""
POLL_SECONDS = 0.1
SIGN_IN_HINT = (
    "a node without a cluster has no users: on its host, add `--token-file DATA/admin.token`; from another host, use\n"
    "--token-file with a copy of its auth.bootstrap_token_file. If the cluster already exists, log in as an administrator\n"
    "--tls-cert and --tls-key specify your certificate, and --tls-ca the CA of the nodes' certificates"
)
"""The advice for an `init` whose credentials a node has refused."""
FEW_SHARDS_NOTE = (
    "The cluster will split its shards until every node holds one. To prevent this, run "
    "`raftcache cluster set split off`."
)


@click.command()
@click.argument("addresses", metavar="[PEER_ADDRESS]...", nargs=-1)
@click.option("--peers", metavar="HOST:PORT,...", help="Peer addresses of all nodes.")
@click.option("--shards", type=click.IntRange(1, SHARDS_MAX), help="Number of shards.  [default: nodes / replicas]")
@click.option("--replicas", metavar="1|3|5|7", help="Replicas of each shard.  [default: 3]")
@click.option("--for-restore", is_flag=True, help="Reject clients until `raftcache backup restore` has finished.")
@click.option(
    "--admin",
    "admin_name",
    metavar="NAME",
    help="Create this user as the first administrator, and enable access control.",
)
@new_password_options(may_generate=False)
@target_options
@output_option
@click.pass_context
def init(
    ctx: click.Context,
    addresses: tuple[str, ...],
    peers: str | None,
    shards: int | None,
    replicas: str | None,
    for_restore: bool,
    admin_name: str | None,
    password_source: PasswordSource,
    target: Target,
    output: str,
) -> None:
    """Create a cluster from new nodes.

    List the peer addresses of all nodes in --peers. The address of a host stands for all nodes on that host. The nodes
    must be running or starting, and must not belong to a cluster.

    The node whose client address you give in --endpoint creates the cluster and always becomes a member, so it must
    already be listening. The command returns when every shard has a leader, or after about 10 s. If the cluster already
    exists, nothing changes.

    \b
    raftcache init --endpoint 10.0.0.1:7400 --peers 10.0.0.1:7401,10.0.0.2:7401,10.0.0.3:7401
    raftcache init --peers 127.0.0.1:7401       one node: no fault tolerance
    raftcache init --peers n1:7401,n2:7401,n3:7401 --admin ada --token-file /var/lib/raftcache/admin.token

    The cluster splits its shards automatically as nodes, data or load are added, but never merges them. A shard's
    replicas are spread over zones and racks, and never share a host. Three replicas tolerate one failure, and five
    tolerate two. You can change the count later with `raftcache cluster set replicas`.
    """
    wanted = _peer_addresses([*addresses, *(peers or "").split(",")])
    one = with_default_timeout(
        ctx, replace(target, endpoints=target.endpoints[:1]), INIT_SECONDS + INIT_SHARD_SECONDS * (shards or SHARDS_MAX)
    )
    request = admin_pb2.InitRequest(peer_addresses=wanted, shards=shards or 0, for_restore=for_restore)
    with translate_errors(writes=False):
        request.replicas = 0 if replicas is None else parse_replica_count(replicas)
    as_admin = _with_first_admin(one, request, admin_name, password_source)
    with translate_errors(writes=True):
        try:
            identity, existing = _create_or_find(one, request)
        except Unauthenticated as refusal:
            # An earlier `init` may have got far enough to end the bootstrap token, or to switch access control on.
            again = as_admin if as_admin is not one and _signs_in(as_admin) else without_unknown_credentials(one)
            if again is one:
                raise CliError(refusal.message, code=ExitCode.PERMISSION, hint=SIGN_IN_HINT) from refusal
            identity, existing = _create_or_find(again, request)
    if existing is not None:
        _report_existing(existing, request, output)
        return
    with AdminClient(as_admin if request.admin else without_unknown_credentials(one)) as admin:
        cluster = _await_leaders(admin)
    _report_created(identity, cluster, request, output)


def _peer_addresses(words: list[str]) -> list[str]:
    """Returns the peer addresses among `words`, which may be blank. Raises: `UsageError` if there is none, or if an
    address is invalid or repeated.
    """
    wanted = [word.strip() for word in words if word.strip()]
    if not wanted:
        raise click.UsageError(
            "list the peer addresses of all initial nodes with --peers, as in --peers n1:7401,n2:7401"
        )
    for address in wanted:
        check_address(address, "--peers")
    if twice := [address for address in wanted if wanted.count(address) > 1]:
        raise click.UsageError(f"{twice[0]} is listed twice among the peers")
    return wanted


def _with_first_admin(
    target: Target, request: admin_pb2.InitRequest, name: str | None, password_source: PasswordSource
) -> Target:
    """Adds the user `name`, if any, to `request` as the first admin, and returns `target` with its credentials."""
    if name is None:
        if password_source.is_given:
            raise click.UsageError("a new password needs --admin NAME")
        return target
    check_name("user", name)
    require_private_connection(target)
    request.admin, request.admin_password = name, password_source.read(name)
    return replace(target, credentials=Credentials(name, request.admin_password.decode()))


def _signs_in(target: Target) -> bool:
    # A node without a cluster cannot check a password, and reports that it is unavailable.
    with suppress(Unauthenticated, Unavailable, CliError), AdminClient(target) as admin:
        admin.read(auth_pb2.WhoAmIRequest())
        return True
    return False


def _create_or_find(target: Target, request: admin_pb2.InitRequest) -> tuple[int, admin_pb2.GetClusterResponse | None]:
    """Creates the cluster, or finishes creating it. Returns its id, and its status if it existed already."""
    with AdminClient(target) as admin:
        existing = admin.retry_during_startup(lambda: _existing_cluster(admin, list(request.peer_addresses)))
        if existing is None:
            return _create_cluster(admin, request), None
        if _may_be_unfinished(existing):
            # A refusal means that the cluster has changed since its init, so that init had finished.
            with suppress(PreconditionFailed):
                return _create_cluster(admin, request), None
        return existing.cluster, existing


def _report_created(
    identity: int, cluster: admin_pb2.GetClusterResponse | None, request: admin_pb2.InitRequest, output: str
) -> None:
    """Prints that `request` has created the cluster `identity`, and what to do next. `cluster` is its status, if known."""
    size, advice = "", []
    if request.admin:
        advice.append(f"Access control is on. Log in with `raftcache auth login --user {request.admin}`.")
    if request.for_restore:
        advice.append("The cluster rejects clients until `raftcache backup restore` has finished.")
    if cluster is not None:
        _warn_of_few_hosts(cluster)
        shards = serving_shards(cluster)
        size = f" of {plural(len(cluster.nodes), 'node')} and {plural(len(shards), 'shard')}"
        if sum(len(each.replicas) for each in shards) < len(cluster.nodes):
            advice.append(FEW_SHARDS_NOTE)
    text = "\n".join([f"created cluster {identity}{size}; `raftcache status` shows it", *advice])
    show(output, "init", {"cluster": str(identity), "made": True}, text)


def _report_existing(cluster: admin_pb2.GetClusterResponse, request: admin_pb2.InitRequest, output: str) -> None:
    """Prints that the nodes form `cluster` already, with notes on how it differs from `request`.

    Raises: `CliError` if an administrator was requested and the cluster is open to everybody.
    """
    if request.admin and not cluster.auth_enabled:
        raise CliError(
            f"these nodes already form cluster {cluster.cluster}, and its access control is off; nothing was changed",
            code=ExitCode.PRECONDITION,
            hint=f"to enable it, run `raftcache auth user add {request.admin} --role admin` and `raftcache auth enable`",
        )
    found = len(serving_shards(cluster))
    if request.shards not in (0, found):
        note(f"the cluster has {plural(found, 'shard')}, not {request.shards}; `raftcache shard split` adds shards")
    if request.replicas not in (0, count := int(cluster.settings.get("replicas", "3"))):
        note(f"the replica count is {count}; `raftcache cluster set replicas {request.replicas}` changes it")
    if request.for_restore and not any(job.kind == "restore" for job in cluster.jobs):
        note("the cluster is open to clients, and accepts a restore only while it contains no keys")
    text = f"these nodes already form cluster {cluster.cluster}; nothing was changed"
    show(output, "init", {"cluster": str(cluster.cluster), "made": False}, text)


def _create_cluster(admin: AdminClient, request: admin_pb2.InitRequest) -> int:
    """Sends `Init` and returns the cluster's id. It retries after an unknown outcome, which resumes the first attempt."""
    attempts = 1
    while True:
        try:
            return admin.retry_during_startup(lambda: admin.send(request)).cluster
        except OutcomeUnknown as error:
            if attempts == INIT_ATTEMPTS or admin.seconds_left < LEADERS_SECONDS:
                raise
            note(f"{error.message}; continuing")
            attempts += 1


def _may_be_unfinished(cluster: admin_pb2.GetClusterResponse) -> bool:
    """Returns whether an earlier `init` may have stopped halfway. The sign is a host on which only some nodes respond.

    The node that runs `init` joins the cluster last, so a status from that node would prove that `init` has finished.
    But the nodes of a host share an address, so `cluster` may come from a node that joined earlier.
    """
    answering = {node.host for node in cluster.nodes if node.alive and node.host}
    return any(node.host in answering for node in cluster.nodes if not node.alive)


def _await_leaders(admin: AdminClient) -> admin_pb2.GetClusterResponse | None:
    """Waits a little for all leaders, so that a first `status` shows no problem. Returns the last status, if any."""
    cluster = None
    until = max(admin.seconds_left - LEADERS_SECONDS, admin.seconds_left / 2)
    while (before := admin.seconds_left) > until:
        # The cluster exists by now, so a failed status request must not fail the command.
        with suppress(CliError, RaftCacheError):
            cluster = admin.cluster()
            if all(shard.leader for shard in cluster.shards):
                return cluster
        # Poll slow nodes less often: they need their CPU time for the elections.
        time.sleep(max(POLL_SECONDS, before - admin.seconds_left))
    note("not every shard has a leader yet; `raftcache status` shows what is wrong")
    return cluster


def _warn_of_few_hosts(cluster: admin_pb2.GetClusterResponse) -> None:
    """Warns if there are too few hosts to tolerate a failure, or too few hosts or zones for the replica count."""
    hosts = len({node.host or node.node for node in cluster.nodes})
    if hosts < min(3, len(cluster.nodes)):
        note(
            f"these nodes share {plural(hosts, 'host')}, and a shard has at most one replica per host, so it becomes "
            "unavailable if one of its nodes fails. Fault tolerance requires three hosts"
        )
    elif "replicas" in cluster.settings:
        for finding in cluster.findings:
            if finding.code in ("too_few_hosts", "too_few_zones"):
                note(f"{finding.text}; replicas will be added when enough nodes have joined")


def _existing_cluster(admin: AdminClient, wanted: list[str]) -> admin_pb2.GetClusterResponse | None:
    """Returns the status of the cluster that already has all `wanted` peer addresses, or None if the node belongs to no
    cluster. Raises: `CliError` if it belongs to a different one.
    """
    try:
        cluster = admin.cluster()
    except EndpointsFailed as failure:
        if any(isinstance(cause, NotInCluster) for cause in failure.causes):
            return None
        raise
    members = {node.peer_address for node in cluster.nodes}
    if set(wanted) <= members:
        return cluster
    strangers = ", ".join(sorted(set(wanted) - members))
    raise CliError(
        f"this node already belongs to cluster {cluster.cluster}, which does not include {strangers}",
        code=ExitCode.PRECONDITION,
        hint="`raftcache node join PEER_ADDRESS` adds a new node to an existing cluster",
    )
