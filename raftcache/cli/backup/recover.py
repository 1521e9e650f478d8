"""`raftcache recover`: builds a backup from the data directories of a cluster that has lost a majority, to be restored
into a new cluster.
"""

from contextlib import ExitStack
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.output import JSON, Document, note, output_option, table, write_json
from raftcache.clock import SystemClock

if TYPE_CHECKING:
    from raftcache.server.offline.unsafe_recovery import RecoveredShard, UnsafeRecovery


@click.command()
@click.argument("directories", nargs=-1, required=True, metavar="DIR...", type=click.Path(exists=True, file_okay=False))
@click.option("--dry-run", is_flag=True, help="Only report what the directories hold, and what may be missing.")
@click.option("--to", "location", metavar="LOCATION", help="Directory or URL that gets the backup.")
@click.option("--confirm", metavar="CLUSTER", help="The old cluster's id, instead of typing it.")
@output_option
def recover(
    directories: tuple[str, ...], dry_run: bool, location: str | None, confirm: str | None, output: str
) -> None:
    """Rescue the data of a cluster that has lost a majority for good.

    It also helps if a shard's log is damaged at the same entry on all replicas. Stop all nodes, and copy their data directories to one
    machine. The command only reads them. It says what may be missing, asks for confirmation, and writes a backup, which you restore
    into a new cluster. TMPDIR needs space for the largest shard.

    \b
    raftcache recover ./n1 ./n4 --dry-run
    raftcache recover ./n1 ./n4 --to ./rescued
    raftcache backup restore ./rescued --endpoints 10.0.1.1:7400
    """
    from raftcache.server.offline.unsafe_recovery import UnsafeRecovery
    from raftcache.server.system import open_files
    from raftcache.server.system.process_count import node_directories

    if location is None and not dry_run:
        raise click.UsageError("Give --dry-run, or --to LOCATION.")
    open_files.raise_limit()
    name = None
    try:
        with ExitStack() as stack:
            recovery = UnsafeRecovery([path for host in directories for path in node_directories(host).values()], stack)
            findings = list(recovery.assess_shards())
            click.echo(_report_text(recovery, findings), err=output == JSON)
            if location is not None and not dry_run:
                _require_confirmation(str(recovery.cluster), confirm)
                name = _save_backup(recovery, findings, location)
    except OSError as error:
        raise CliError(str(error), hint="the data directories are unchanged; the command may be repeated") from error
    if output == JSON:
        shards = list(map(_shard_document, findings))
        write_json(
            "recover", {"cluster": str(recovery.cluster), "shards": shards, "notes": recovery.notes, "backup": name}
        )
    elif name is not None:
        click.echo("Saved. Never start the old nodes again. Create a new cluster of empty nodes, then:")
        click.echo(f"  raftcache backup restore {location} {name} --endpoints NEW_NODE")


def _report_text(recovery: "UnsafeRecovery", findings: list["RecoveredShard"]) -> str:
    """Returns the report of `raftcache recover` as text: how far each surviving data directory reaches in each shard,
    and what can be rescued of the shard and what may be missing.
    """
    held = [(each.shard, index, path) for each in findings for path, index in each.survivors.items()]
    saved = [
        (each.shard, each.keys, each.index, each.unconfirmed_entries, each.missing or "nothing") for each in findings
    ]
    parts = [
        "\n  ".join([f"cluster {recovery.cluster}", *recovery.notes]),
        table(("SHARD", "LAST ENTRY", "SURVIVOR"), held, right=frozenset({0, 1})),
        table(("SHARD", "KEYS", "UP TO ENTRY", "UNCONFIRMED", "MISSING"), saved, right=frozenset(range(4))),
    ]
    return "\n\n".join(parts)


def _shard_document(finding: "RecoveredShard") -> Document:
    """Returns what can be rescued of one shard, and from which data directories, as a JSON document."""
    survivors = {path: str(index) for path, index in finding.survivors.items()}
    return asdict(finding) | {"index": str(finding.index), "survivors": survivors}


def _require_confirmation(cluster: str, typed: str | None) -> None:
    """Makes the user accept the data loss by typing the cluster's id, unless `typed` already has it. Raises: `CliError`
    if the id is wrong.
    """
    if typed is None:
        note("\nWhere writes are missing, keys have older values and deleted keys are back.")
        typed = click.prompt("To accept this, type the cluster's id", err=True)
    if typed != cluster:
        raise CliError(f"{typed!r} is not the cluster's id: nothing was written", code=ExitCode.PRECONDITION)


def _save_backup(recovery: "UnsafeRecovery", findings: list["RecoveredShard"], location: str) -> str:
    """Writes the recovered shards as a backup into `location`, and returns the backup's name."""
    from raftcache.catalog.settings import settings_as_text
    from raftcache.storage.backup.archive import BackupArchive

    now_ms, settings = SystemClock().wall_ms(), settings_as_text(recovery.metadata.settings)
    archive = BackupArchive(location, f"recovered-{now_ms}")
    archive.save_states(recovery.rebuild_states(findings), cluster=recovery.cluster, settings=settings, now_ms=now_ms)
    return archive.name
