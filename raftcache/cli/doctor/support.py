"""`raftcache debug bundle`: collects diagnostics for a bug report."""

from pathlib import Path

import click

from raftcache.cli.doctor.support_bundle import default_path, write_bundle
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, target_options
from raftcache.toolkit.output import JSON, note, output_option, write_json


@click.command()
@click.argument("file", required=False, type=click.Path(path_type=Path, dir_okay=False))
@target_options
@output_option
def bundle(file: Path | None, target: Target, output: str) -> None:
    """Collect diagnostics for a bug report in a ZIP file.

    The file contains the status, events, check results, settings and metrics of all nodes. This includes addresses,
    paths, and the names of nodes and namespaces. It does not include keys, values, passwords, tokens, hashes, private
    keys or environment variables. Nothing is uploaded.

    Nodes that do not respond are listed as missing. --timeout applies to each node.

    \b
    raftcache debug bundle                 raftcache-support-TIME.zip
    raftcache debug bundle outage.zip
    """
    path = file or default_path()
    with translate_errors(writes=False), AdminClient(target) as admin:
        try:
            missing = write_bundle(path, admin)
        except OSError as error:
            code = ExitCode.USAGE if isinstance(error, FileExistsError | FileNotFoundError) else ExitCode.FAILURE
            raise CliError(
                f"{path} cannot be written: {error.strerror}", code=code, hint="choose another file"
            ) from None
    if output == JSON:
        write_json("support-bundle", {"file": str(path), "missing": missing})
        return
    for part, why in missing.items():
        note(f"without {part}: {why}")
    click.echo(path)
