"""`raftcache cluster`: settings of the whole cluster, changed while it runs."""

import shlex

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.job_view import wait_for_job
from raftcache.cli.cluster.jobs import with_wait_timeout
from raftcache.cli.terminal import table
from raftcache.config.load import section_fields, section_names
from raftcache.toolkit import losses
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, confirm, target_options, yes_option
from raftcache.toolkit.output import JSON, output_option, show


@click.group()
def cluster() -> None:
    """Change settings, show the load, upgrade or restart.

    Cluster settings apply to all nodes. For the settings of a single node, see `raftcache config`.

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

    `raftcache help cluster set` explains each setting.

    \b
    raftcache cluster show
    raftcache cluster show replicas
    """
    with translate_errors(writes=False), AdminClient(target) as admin:
        found = admin.cluster()
    values = dict(found.default_settings) | dict(found.settings)
    if name and name not in values:
        hint = (
            "`raftcache cluster show` lists the cluster settings, and `raftcache config show` lists the node settings"
        )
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
    help="For replicas: wait until every shard has the new count. Exits with code 6 if there are too few hosts or zones.",
)
@yes_option
@target_options
@output_option
def set_(name: str, value: str, wait: bool, yes: bool, target: Target, output: str) -> None:
    """Change the cluster setting NAME to VALUE.

    The change takes effect on all nodes within seconds, without a restart.

    replicas (1, 3, 5, 7; default 3): the number of replicas of every shard. Three replicas tolerate one failure, and
    five tolerate two. A job adds or removes replicas without interrupting clients, and `raftcache status` shows its
    progress. Lowering the count requires confirmation.

    read-leases (on, off; default off): leaders serve reads without confirming their leadership with the other nodes,
    which makes a single read at the leader several times faster. The risk is that a virtual machine whose clock stops
    while it is paused may return a stale value when it resumes.

    \b
    heal                   on    rebuild dead nodes' replicas elsewhere
    heal.after             10m   a node that is down this long counts as dead
    heal.limit             40%   stop healing if more than this is down
    balance                on    spread replicas evenly
    balance.leaders        on    spread leaders evenly; relieve slow nodes
    split                  on    split shards by size, by load and for new nodes
    split.size             2GiB  split a shard larger than this
    client-cache           on    see `raftcache help client-cache`
    jobs.moves-max         8     concurrent replica moves; 0 pauses moves
    jobs.bytes-per-second  0     rate limit for copying data; 0: no limit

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
                f"the setting was changed, but the shards have fewer than {replicas} replicas",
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
