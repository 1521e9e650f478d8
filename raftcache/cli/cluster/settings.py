"""`raftcache cluster`: settings of the whole cluster, changed while it runs."""

import shlex

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli import losses
from raftcache.cli.cluster.job_view import wait_for_job
from raftcache.cli.cluster.jobs import with_wait_timeout
from raftcache.cli.terminal import table
from raftcache.cli.toolkit.admin_client import AdminClient
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.failures import translate_errors
from raftcache.cli.toolkit.options import Target, confirm, target_options, yes_option
from raftcache.cli.toolkit.output import JSON, output_option, show
from raftcache.config.load import section_fields, section_names


@click.group()
def cluster() -> None:
    """Change settings, show the load, upgrade or restart.

    All nodes share these settings, unlike those in a node's file (`raftcache config`).

    \b
    raftcache cluster show
    raftcache cluster set heal.after 30m
    raftcache cluster top
    raftcache cluster upgrade --dry-run
    """


@cluster.command("show")
@click.argument("name", required=False)
@target_options
@output_option
def show_(name: str | None, target: Target, output: str) -> None:
    """Show all settings with their defaults, or the value of NAME.

    `raftcache help cluster set` explains them.

    \b
    raftcache cluster show
    raftcache cluster show replicas
    """
    with translate_errors(writes=False), AdminClient(target) as admin:
        found = admin.cluster()
    values = dict(found.default_settings) | dict(found.settings)
    if name and name not in values:
        hint = "`raftcache cluster show` lists them, and `raftcache config show` those of a node"
        raise CliError(f"the cluster has no setting {name!r}", code=ExitCode.NOT_FOUND, hint=hint)
    rows = [(each, values[each], found.default_settings.get(each)) for each in ([name] if name else sorted(values))]
    settings = {each: {"value": value, "default": default} for each, value, default in rows}
    text = values[name] if name else table(("SETTING", "VALUE", "DEFAULT"), rows)
    show(output, "cluster-show", {"cluster": str(found.cluster), "settings": settings}, text)


@cluster.command("set")
@click.argument("name")
@click.argument("value")
@click.option(
    "--wait",
    is_flag=True,
    help="For replicas: wait until the shards have that many. Exit code 6 if hosts or zones are too few.",
)
@yes_option
@target_options
@output_option
def set_(name: str, value: str, wait: bool, yes: bool, target: Target, output: str) -> None:
    """Change the setting NAME to VALUE. All nodes follow within seconds; none restarts.

    replicas (1, 3, 5, 7; default 3): the number of replicas of every shard. Three survive one failure, and five survive
    two. A job adds or removes replicas while clients go on; `raftcache status` shows its progress. The command asks before
    it lowers the count.

    read-leases (on, off; default off): leaders serve reads without confirming their leadership with the other nodes,
    so a single read at the leader is several times as fast. The risk: a virtual machine that is paused together with its
    clock may return an old value when it resumes.

    \b
    heal                   on    rebuild dead nodes' replicas elsewhere
    heal.after             10m   a node that is down this long counts as dead
    heal.limit             40%   do not heal while more nodes are down
    balance                on    spread replicas evenly
    balance.leaders        on    spread leaders evenly; relieve slow nodes
    split                  on    split shards by size, by load and for new nodes
    split.size             2GiB  split a shard that is larger
    client-cache           on    see `raftcache help client-cache`
    jobs.moves-max         8     replicas that move at once; 0 pauses
    jobs.bytes-per-second  0     limit of their snapshots; 0: none

    \b
    raftcache cluster set replicas 5 --wait
    raftcache cluster set read-leases on
    raftcache cluster set heal.after 30m
    """
    _refuse_node_setting(name, value)
    if name == "replicas" and value.isdecimal() and int(value) % 2:
        with translate_errors(writes=False), AdminClient(target) as admin:
            found = admin.cluster()
        confirm(losses.of_replica_count(found, int(value)), yes=yes)
    with translate_errors(writes=True), AdminClient(target) as admin:
        admin.cluster()
        changed = admin.send(admin_pb2.ChangeSettingRequest(name=name, value=value))
    if output != JSON:
        click.echo(changed.description)
    if wait and changed.job:
        wait_for_job(with_wait_timeout(target), changed.job)
    if wait and name == "replicas":
        _check_count_reached(target, value)
    job = {"jobs": [str(changed.job)]} if changed.job else {}
    document = {"name": name, "value": value, "description": changed.description, **job}
    show(output, "cluster-set", document, "done" if wait and changed.job else None)


def _check_count_reached(target: Target, replicas: str) -> None:
    """Raises a `CliError` if the cluster has too few hosts or zones to give each shard that many `replicas`."""
    with translate_errors(writes=False), AdminClient(target) as admin:
        cluster = admin.cluster()
    if cluster.settings.get("replicas", cluster.default_settings["replicas"]) != replicas:
        return  # This node is behind, and still reports on the previous count.
    for finding in cluster.findings:
        if finding.code in ("too_few_hosts", "too_few_zones"):
            raise CliError(
                f"the setting is changed, but the shards have fewer than {replicas} replicas",
                code=ExitCode.PRECONDITION,
                hint=finding.advice,
            )


def _refuse_node_setting(name: str, value: str) -> None:
    """Raises a `CliError` if `name` is a node setting and not a cluster setting. The error says where to set it."""
    section, _, key = name.replace("-", "_").partition(".")
    if section in section_names() and key in section_fields(section):
        raise CliError(
            f"{section}.{key} is a setting of each node, not of the cluster",
            code=ExitCode.USAGE,
            hint=f"set {key} under [{section}] in every node's settings file, and restart the nodes one by one\n"
            f"`raftcache dev` and `raftcache serve` also take --set {shlex.quote(f'{section}.{key}={value}')}",
        )
