"""`raftcache cluster upgrade` and `raftcache cluster restart`: restart all hosts one after the other, without failing a request."""

import click

from raftcache.cli.upgrade.plan import RollingPlan
from raftcache.cli.upgrade.runner import RollingRunner, check_no_rollback, choose_release, fetch_cluster, is_older
from raftcache.toolkit.options import Target, target_options, with_default_timeout
from raftcache.toolkit.output import Decorated, output_option, show
from raftcache.toolkit.signals import interrupt_on_termination

HOST_SECONDS = 3600.0
"""The default timeout for one host to restart and catch up. It is long because a person may be doing it by hand."""


def _require_host_placeholder(ctx: click.Context, parameter: click.Parameter, command: str | None) -> str | None:
    """Returns the shell command of `--run`. Raises: `BadParameter` if it lacks `{host}`."""
    if command is not None and "{host}" not in command:
        raise click.BadParameter("it must contain {host}, as in 'ssh {host} sudo systemctl restart raftcache'")
    return command


def _rolling_options(function: Decorated) -> Decorated:
    """Adds the options that `upgrade` and `restart` share."""
    run = click.option(
        "--run",
        "command",
        metavar="COMMAND",
        callback=_require_host_placeholder,
        help="A shell command to run for each {host}: its `host` label, or the node's name. By default, you "
        "perform each step manually.",
    )
    force = click.option(
        "--force",
        is_flag=True,
        help="Continue even if `status` lists problems, or a shard loses its majority. Requests may fail.",
    )
    dry_run = click.option("--dry-run", is_flag=True, help="Only check, and print the steps.")
    return run(force(dry_run(target_options(output_option(function)))))


@click.command()
@click.option(
    "--to", metavar="RELEASE", help="The release to move to. Default: the newest that a node or this command runs."
)
@click.option(
    "--keep-level", is_flag=True, help="Do not raise the feature level, so that nodes can still be downgraded."
)
@_rolling_options
def upgrade(
    *, to: str | None, keep_level: bool, command: str | None, force: bool, dry_run: bool, target: Target, output: str
) -> None:
    """Move all nodes to another release, host by host.

    The command shows the next host to upgrade, and waits until that host is back and has caught up. When all hosts are
    done, it raises the cluster's feature level, which enables the features of the new release. After that, no node can
    be downgraded to the old release. If the command is interrupted, run it again.

    --timeout limits the wait for each host (default: one hour). If a host takes longer, the command exits with code 6.

    \b
    raftcache cluster upgrade --dry-run
    raftcache cluster upgrade
    raftcache cluster upgrade --run 'ssh {host} sudo ./upgrade.sh'
    raftcache cluster upgrade --to 0.6.0        roll back
    """
    cluster = fetch_cluster(target)
    plan = RollingPlan(cluster, choose_release(cluster, to), force=force)
    if to is None:
        check_no_rollback(cluster, plan.release)
    goes_back = is_older(plan.release, than=choose_release(cluster, None))
    runner = RollingRunner(
        _with_host_timeout(target), plan, command=command, raises_level=not (keep_level or goes_back)
    )
    _run_or_preview("upgrade", runner, dry_run=dry_run, output=output)


@click.command()
@_rolling_options
def restart(*, command: str | None, force: bool, dry_run: bool, target: Target, output: str) -> None:
    """Restart all nodes, host by host.

    Use this to apply new settings or a new kernel. The command shows the next host to restart, and waits until that
    host is back and has caught up. If the command is interrupted, run it again.

    --timeout limits the wait for each host (default: one hour). If a host takes longer, the command exits with code 6.

    \b
    raftcache cluster restart
    raftcache cluster restart --run 'ssh {host} sudo systemctl restart raftcache'
    """
    plan = RollingPlan(fetch_cluster(target), "", force=force)
    runner = RollingRunner(_with_host_timeout(target), plan, command=command, raises_level=False)
    _run_or_preview("restart", runner, dry_run=dry_run, output=output)


def _with_host_timeout(target: Target) -> Target:
    """Returns `target` with a timeout of `HOST_SECONDS`, unless the user gave `--timeout`."""
    return with_default_timeout(click.get_current_context(), target, HOST_SECONDS)


def _run_or_preview(schema: str, runner: RollingRunner, *, dry_run: bool, output: str) -> None:
    """Runs a rolling restart, or previews it with `dry_run`, and prints the outcome. `schema` names the JSON output."""
    # A closed terminal ends the command as Ctrl-C does, so that it can mark its record as paused.
    with interrupt_on_termination():
        description = runner.preview() if dry_run else runner.run()
    show(output, schema, {"dry_run": dry_run, "description": description}, description)
