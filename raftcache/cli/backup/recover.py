"""`raftcache debug recover`: builds a backup from the data directories of a cluster that has lost a majority, to be restored
into a new cluster.
"""

from contextlib import ExitStack
from typing import TYPE_CHECKING

import click

from raftcache.cli.backup.keys import key_file_options
from raftcache.cli.terminal import table
from raftcache.net.addresses import hide_passwords
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import confirm, yes_option
from raftcache.toolkit.output import (
    JSON,
    Document,
    bytes_document,
    note,
    output_option,
    plural,
    printable,
    write_json,
)

if TYPE_CHECKING:
    from raftcache.auth.table import AuthTable
    from raftcache.recovery.unsafe_recovery import RecoveredShard, UnsafeRecovery
    from raftcache.storage.backup.keys import BackupKeyFile

SHOWN_MAX = 20
"""The most lost keys, key ranges and slot ranges of one shard that the text shows. The JSON document has all."""


@click.command()
@click.argument("directories", nargs=-1, required=True, metavar="DIR...", type=click.Path(exists=True, file_okay=False))
@click.option("--dry-run", is_flag=True, help="Only report what the directories hold, and what may be missing.")
@click.option("--to", "location", metavar="LOCATION", help="Directory or URL to write the backup to.")
@key_file_options
@yes_option
@click.option("--without-users", is_flag=True, help="Write a backup with access control enabled and no users.")
@output_option
def recover(
    directories: tuple[str, ...],
    *,
    dry_run: bool,
    location: str | None,
    key_file: "BackupKeyFile | None",
    yes: bool,
    without_users: bool,
    output: str,
) -> None:
    """Recover data after the permanent loss of a majority.

    You can also use this command if a shard's database, or the same entry of its log, is corrupted on all replicas.
    Stop all nodes and copy their data directories to one machine. The command reads the directories without changing
    them, reports what may be missing, and asks for confirmation. It then writes a backup, which you restore into a new
    cluster. TMPDIR needs enough free space for the largest shard.

    The backup contains the newest users, roles and tokens found in the directories. Any later revocations are lost.

    \b
    raftcache debug recover ./n1 ./n4 --dry-run
    raftcache debug recover ./n1 ./n4 --to ./rescued
    raftcache backup restore ./rescued --endpoints 10.0.1.1:7400
    """
    from raftcache.recovery.rescued_backup import save_rescued
    from raftcache.recovery.unsafe_recovery import UnsafeRecovery
    from raftcache.server.system import open_files
    from raftcache.server.system.process_count import node_directories

    if location is None and not dry_run:
        raise click.UsageError("Give --dry-run, or --to LOCATION.")
    open_files.raise_limit()
    name = None
    try:
        with ExitStack() as stack:
            paths = [path for host in directories for path in node_directories(host).values()]
            recovery = UnsafeRecovery(paths, stack, note)
            findings = recovery.assess_shards()
            click.echo(_report_text(recovery, findings), err=output == JSON)
            if location is not None and not dry_run:
                auth = _auth_to_save(recovery, without_users=without_users)
                confirm("if writes are missing, the backup contains older values, and deleted keys reappear", yes=yes)
                note("writing the backup, which requires reading each shard again")
                name = save_rescued(recovery, findings, auth, location, key_file)
    except OSError as error:
        raise CliError(str(error), hint="the data directories are unchanged; you can run the command again") from error
    if output == JSON:
        shards = [_shard_document(recovery, finding) for finding in findings]
        found = {
            "cluster": str(recovery.cluster),
            "access_control": _access_control_state(recovery.auth),
            "shards": shards,
        }
        write_json("recover", found | {"notes": recovery.notes, "backup": name})
    elif name is not None:
        init = "raftcache init --for-restore" + (" --admin NAME" if auth.enabled else "")
        click.echo(f"Saved. Never start the old nodes again. Start empty nodes, run `{init}`, and then:")
        options = "--endpoints NEW_NODE" + ("" if key_file is None else " --key-file KEY_FILE")
        click.echo(f"  raftcache backup restore {hide_passwords(location or '')} {name} {options}")


def _access_control_state(auth: "AuthTable | None") -> str:
    return "unknown" if auth is None else "on" if auth.enabled else "off"


def _auth_to_save(recovery: "UnsafeRecovery", *, without_users: bool) -> "AuthTable":
    """Returns the auth table for the backup. Raises: `CliError` if it is unknown whether access control was on."""
    from raftcache.auth.table import AuthTable

    if without_users:
        return AuthTable(enabled=True)
    if recovery.auth is None:
        raise CliError(
            "the users and roles are lost, and access control may have been on: nothing was written",
            code=ExitCode.PRECONDITION,
            hint="Specify more data directories, or add --without-users. "
            "That backup has access control on and no users:\n"
            "restore it into a cluster from `raftcache init --admin NAME`, and then add users or run `raftcache auth disable`.",
        )
    return recovery.auth


def _report_text(recovery: "UnsafeRecovery", findings: list["RecoveredShard"]) -> str:
    """Returns the report of what a recovery rescues, and what may be missing."""
    held = [(each.shard, index, path) for each in findings for path, index in each.survivors.items()]
    saved = [
        (each.shard, each.keys, each.index, each.unconfirmed_entries, each.missing or "nothing") for each in findings
    ]
    access = f"access control: {_access_control_state(recovery.auth)}"
    if recovery.auth is not None and recovery.auth.users:
        access += f", {plural(len(recovery.auth.users), 'user')}; revocations that these directories missed are undone"
    numbers = ("SHARD", "KEYS", "UP TO ENTRY", "UNCONFIRMED")
    parts = [
        "\n  ".join([f"cluster {recovery.cluster}", access, *recovery.notes]),
        table(("SHARD", "LAST ENTRY", "SURVIVOR"), held, right=("SHARD", "LAST ENTRY")),
        table((*numbers, "MISSING"), saved, right=numbers),
    ]
    return "\n\n".join([*parts, *filter(None, (_loss_text(recovery, finding) for finding in findings))])


def _loss_text(recovery: "UnsafeRecovery", finding: "RecoveredShard") -> str:
    """Returns a paragraph that names the keys lost to damage in a shard's state, or "" if there are none."""
    from raftcache.recovery.split_lineage import format_slots, ranges_of
    from raftcache.recovery.stored_metadata import namespace_and_key

    lost, lines = finding.lost, []

    def name(key: bytes | None) -> str:
        found = namespace_and_key(recovery.metadata, key)
        return "" if found is None else f"'{printable(found[1])}' in {found[0]}"

    def gap(after: str, before: str) -> str:
        if after and before:
            return f"between {after} and {before}"
        return f"after {after}" if after else f"before {before}" if before else "anywhere among its keys"

    if finding.refused:
        lines += [
            f"the only usable copy of its database was rejected by its node, so values may be wrong: {finding.refused}"
        ]
    if lost.count:  # A lost page is not counted here, because its collection is among `lost.keys`.
        slots = format_slots(ranges_of(lost.slots))
        gaps = [gap(name(after), name(before)) for after, before in lost.gaps]
        lines += [f"keys of its checkpoint that are lost, unless they were written again later: {lost.count}"]
        lines += [f"  {line}" for line in (*_shortened(gaps), f"in the slots {', '.join(_shortened(slots))}")]
    if lost.unproven_keys:
        lines += [f"other keys of these slots, which pass their own checksums and are kept: {lost.unproven_keys}"]
    if lost.keys:
        lines += [f"keys that are left out, because their latest value or their expiry is uncertain: {len(lost.keys)}"]
        lines += [f"  {line}" for line in _shortened([name(key) for key in lost.keys])]
    return "\n  ".join([f"shard {finding.shard}:", *lines]) if lines else ""


def _shortened(items: list[str]) -> list[str]:
    """Returns the first `SHOWN_MAX` of `items`, followed by a note that counts the others if there are any."""
    rest = len(items) - SHOWN_MAX
    return [*items[:SHOWN_MAX], f"and {rest} more (-o json lists all)"] if rest > 0 else items


def _shard_document(recovery: "UnsafeRecovery", finding: "RecoveredShard") -> Document:
    """Returns what can be rescued of one shard, from which data directories, and what is lost, as a JSON document."""
    from raftcache.recovery.split_lineage import ranges_of
    from raftcache.recovery.stored_metadata import namespace_and_key

    def name(key: bytes | None) -> Document | None:
        found = namespace_and_key(recovery.metadata, key)
        return None if found is None else {"namespace": found[0], "key": bytes_document(found[1])}

    lost = finding.lost
    return {
        "shard": finding.shard,
        "survivors": {path: str(index) for path, index in finding.survivors.items()},
        "slots": [list(each) for each in finding.slots],
        "missing": finding.missing,
        "index": str(finding.index),
        "unconfirmed_entries": finding.unconfirmed_entries,
        "keys": finding.keys,
        "refused": finding.refused,
        "lost": {
            "checkpoint_keys": lost.count,
            "ranges": [{"after": name(after), "before": name(before)} for after, before in lost.gaps],
            "slots": [list(each) for each in ranges_of(lost.slots)],
            "unproven_keys": lost.unproven_keys,
            "uncertain_keys": [name(key) for key in lost.keys],
        },
    }
