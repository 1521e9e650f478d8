"""`raftcache doctor`: checks a cluster or this machine for conditions that will cause trouble."""

import sys
from dataclasses import asdict
from pathlib import Path

import click

from raftcache.cli.doctor.checks import OK, WARNING, report_text
from raftcache.cli.doctor.collect import check_cluster, check_machine
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, target_options
from raftcache.toolkit.output import output_option, show


@click.command()
@target_options
@output_option
@click.option("--local", is_flag=True, help="Check this machine before a node starts, instead of a cluster.")
@click.option(
    "--config", "path", type=click.Path(path_type=Path), metavar="FILE", help="TOML file of settings; implies --local."
)
@click.option("--set", "assignments", multiple=True, metavar="SECTION.KEY=VALUE", help="One setting; implies --local.")
@click.option("--strict", is_flag=True, help="Treat warnings as failures.")
def doctor(
    target: Target, output: str, local: bool, path: Path | None, assignments: tuple[str, ...], strict: bool
) -> None:
    """Check settings, disks, clocks, ports and certificates.

    The command also checks versions, limits and access control on every node. It changes nothing and works without a
    quorum. --timeout applies to each node.

    The exit code is 0 if there are no failures (warnings are allowed), 5 if a check failed or a node is in maintenance,
    and 4 if no node responds.

    \b
    raftcache doctor
    raftcache doctor --config raftcache.toml     on a new host, as the node's user
    raftcache doctor -o json | jq '.results[] | select(.verdict != "ok")'
    """
    if local or path or assignments:
        results = check_machine(path, assignments)
    else:
        with translate_errors(writes=False), AdminClient(target) as admin:
            results = check_cluster(admin, admin.cluster())
    passed = {result.verdict for result in results} <= ({OK} if strict else {OK, WARNING})
    show(output, "doctor", {"ok": passed, "results": [asdict(result) for result in results]}, report_text(results))
    if not passed:
        sys.exit(ExitCode.UNHEALTHY)
