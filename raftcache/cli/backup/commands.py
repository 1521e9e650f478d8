"""`raftcache backup`: save a running cluster, list and verify backups, restore one or a namespace of it."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import TYPE_CHECKING

import click

from raftcache.catalog.backup_status import INTERVAL_MS_MIN
from raftcache.catalog.settings import YEAR_MS
from raftcache.cli.backup.interval import report_interval
from raftcache.cli.backup.keys import KEY_MISMATCH_HINT, key_file_options, keygen, read_candidates
from raftcache.cli.signals import interrupt_on_termination
from raftcache.cli.terminal import table
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.options import Decorated, Target, confirm, parse_seconds, size, target_options, yes_option
from raftcache.cli.toolkit.output import JSON, Document, format_timestamp, note, output_option, plural, show, write_json
from raftcache.clock import SystemClock
from raftcache.config.quantities import format_duration
from raftcache.errors import Corruption, RaftCacheError
from raftcache.net.addresses import hide_passwords

if TYPE_CHECKING:
    from raftcache.storage.backup.archive import BackupArchive
    from raftcache.storage.backup.keys import BackupKeyFile
    from raftcache.storage.backup.manifest import BackupManifest

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")
CLOCK_SKEW_MS_MAX = 300_000
"""How far a backup's start time may be ahead of the local clock. Beyond that, it is not trusted to be the newest."""


@click.group()
def backup() -> None:
    """Save, list, verify and restore backups.

    LOCATION holds any number of backups. It is a directory on this machine, or a URL of an object store that fsspec knows. Here
    --timeout is the time for each request, not for the command.

    \b
    raftcache backup save ./backups
    raftcache backup schedule s3://bucket/cache --every 24h --at 03:00 --keep 7
    raftcache backup restore ./backups --endpoints 10.0.1.1:7400
    """


backup.add_command(keygen)


def _location_and_name_arguments(function: Decorated) -> Decorated:
    return click.argument("location")(click.argument("name", required=False)(function))


def _rate_option(default: str | None) -> Callable[[Decorated], Decorated]:
    """Returns the option `--rate`, in uncompressed bytes per second."""
    about = "Uncompressed bytes per second, such as 20MiB; 0: no limit."
    about += "" if default else "  [default: 6MiB for each node]"
    return click.option("--rate", type=size, metavar="SIZE", default=default, show_default=True, help=about)


def _interval_ms(text: str) -> int:
    """Parses the time between two backups, such as `6h`, into milliseconds. Raises: `BadParameter`."""
    interval_ms = round(parse_seconds(text) * 1000)
    if not INTERVAL_MS_MIN <= interval_ms <= YEAR_MS:
        raise click.BadParameter(f"{text!r} is not an interval; write 30m, 24h or 7d (1s to 365d)")
    return interval_ms


@backup.command()
@_location_and_name_arguments
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    help="Verify the backup, then keep only the newest N that were saved without a NAME. It asks before it deletes several.",
)
@click.option("--resume", is_flag=True, help="Finish the interrupted backup NAME, or the newest one.")
@key_file_options
@_rate_option(None)
@yes_option
@target_options
@output_option
def save(
    *,
    location: str,
    name: str | None,
    key_file: "BackupKeyFile | None",
    keep: int | None,
    resume: bool,
    yes: bool,
    rate: int | None,
    target: Target,
    output: str,
) -> None:
    """Save a running cluster.

    The backup has every write that was acknowledged before it began. Each shard is saved as it was at one moment. NAME defaults to the
    time in UTC.

    It also has the users, roles and tokens, with the hashes of their secrets. The role `backup` is enough to save it.

    \b
    raftcache backup save ./backups
    raftcache backup save s3://bucket/cache before-upgrade --rate 20MB
    raftcache backup save ./backups --key-file backup.key
    raftcache backup save ./backups --resume
    """
    from raftcache.cli.backup.retention import BackupSeries
    from raftcache.cli.backup.save import report_success, save_backup
    from raftcache.cli.backup.schedule import NAME_PREFIX
    from raftcache.storage.backup.archive import ArchiveError, BackupArchive

    if name is not None and not _NAME.fullmatch(name):
        raise click.UsageError("NAME has 1 to 128 of A-Z a-z 0-9 _ . - and begins with a letter or digit")
    if name is not None and keep is not None:
        raise click.UsageError("--keep applies only to backups that are named by their time: leave NAME out")
    series = BackupSeries(location, key_file=key_file)
    with _translate_archive_errors():
        if resume:
            archive = _find_backup(location, name, key_file, complete=False)
        else:
            archive = BackupArchive(location, name, key_file) if name else series.archive_at(SystemClock().wall_ms())
        # The scheduler trusts its complete backups, including one that an operator has resumed.
        reads_back = keep is not None or archive.name.startswith(NAME_PREFIX)
        try:
            manifest = save_backup(archive, target, resume=resume, verify=reads_back, bytes_per_second=rate)
        except (CliError, RaftCacheError, ArchiveError, KeyboardInterrupt):
            with suppress(RaftCacheError, ArchiveError):
                if not archive.manifest().complete:
                    note(
                        f"the backup is unfinished; `raftcache backup save {archive.location} {archive.name} --resume` continues it"
                    )
            raise
        try:
            report_success(target, manifest)
        except (CliError, RaftCacheError) as error:
            note(f"the backup is complete, but the cluster's metrics will not show it: {error.message}")
        _print_backup("saved", archive, manifest, output)
        if keep is None:
            return
        # In a rotation, each new backup displaces one.
        if (count := sum(old.complete for _, old in series.surplus(manifest, keep=keep))) > 1:
            confirm(f"the backup is complete, and --keep {keep} deletes {count} older ones", yes=yes)
        if not series.delete_old(manifest, keep=keep):
            raise CliError(
                "the backup is complete, but old ones are left", hint="check the right to delete in the store"
            )


@backup.command()
@click.argument("location")
@click.option(
    "--every", type=_interval_ms, metavar="DURATION", default="24h", show_default=True, help="Time between two backups."
)
@click.option(
    "--at",
    type=click.DateTime(["%H:%M"]),
    metavar="HH:MM",
    default="00:00",
    show_default=True,
    help="A time of day, in UTC, at which a backup is due.",
)
@click.option(
    "--keep", type=click.IntRange(min=1), metavar="N", default=7, show_default=True, help="Number of backups to keep."
)
@key_file_options
@_rate_option(None)
@yes_option
@target_options
@output_option
def schedule(
    *,
    location: str,
    key_file: "BackupKeyFile | None",
    every: int,
    at: datetime,
    keep: int,
    yes: bool,
    rate: int | None,
    target: Target,
    output: str,
) -> None:
    """Save regularly and delete old backups, until SIGTERM.

    Run it as a service, once for each cluster. It saves at once if the last due backup is missing, and retries after a
    failure. Each backup is read back and verified before an old one is deleted. Only scheduled backups of the same cluster
    and interval are ever deleted. If it finds several more than --keep, it keeps that many, unless you add --yes.

    From then on the cluster expects backups: `raftcache status` and an alert say when one is overdue.

    \b
    raftcache backup schedule s3://bucket/cache --every 24h --at 03:00 --keep 7
    raftcache backup schedule ./backups --every 1h --keep 48
    """
    from raftcache.cli.backup.schedule import BackupSchedule, BackupScheduler

    offset_ms = (at.hour * 60 + at.minute) * 60_000
    plan = BackupSchedule(interval_ms=every, offset_ms=offset_ms, keep=keep, bytes_per_second=rate, deletes_excess=yes)
    with suppress(KeyboardInterrupt), interrupt_on_termination():
        for archive, manifest in BackupScheduler(location, target, plan, key_file).run():
            _print_backup("verified", archive, manifest, output)
            note(f"the next backup is due at {format_timestamp(plan.period_of(manifest.started_ms).stop, 'seconds')}")


@backup.command()
@click.argument("interval", type=lambda text: 0 if text == "never" else _interval_ms(text))
@target_options
@output_option
def expect(interval: int, target: Target, output: str) -> None:
    """Tell the cluster how often to expect a backup.

    `raftcache status` and an alert then say when one is overdue. `raftcache backup schedule` does this by itself. Use it if
    your own scheduler runs `raftcache backup save`, or with `never` after you have ended a schedule.

    \b
    raftcache backup expect 24h
    raftcache backup expect never
    """
    report_interval(target, interval)
    expected = f"a backup every {format_duration(interval, unit='ms')}" if interval else "no backups"
    show(output, "backup-interval", {"interval_ms": interval}, f"the cluster expects {expected}")


@backup.command("list")
@click.argument("location")
@key_file_options
@output_option
def list_backups(location: str, key_file: "BackupKeyFile | None", output: str) -> None:
    """List the backups in a location.

    Reads only their manifests, and needs no cluster.

    \b
    raftcache backup list ./backups
    """
    from raftcache.storage.backup.archive import ArchivePermissionError, BackupArchive, BackupKeyMismatch

    documents, rows = [], []
    with _translate_archive_errors():
        for archive in BackupArchive.all_in(location, key_file):
            try:
                manifest = archive.manifest()
            except BackupKeyMismatch as error:
                state = "needs-key" if error.key_id else "unauthenticated"
                started, key_id = format_timestamp(error.started_ms, "seconds"), error.key_id or None
                documents.append({"name": archive.name, "state": state, "started": started, "key_id": key_id})
                rows.append([archive.name, state, started, *"-----", key_id or "none"])
                continue
            except (RaftCacheError, ArchivePermissionError) as error:
                note(str(error))
                documents.append({"name": archive.name, "state": "unreadable"})
                rows.append([archive.name, "unreadable", *"-------"])
                continue
            documents.append(document := _backup_document(archive, manifest))
            cells = [document[field] for field in ("name", "state", "started", "cluster", "shards", "records")]
            cells += [_format_size(document["stored_bytes"]), document["access_control"] or "-"]
            rows.append([*cells, manifest.key_id or "none"])
    if output == JSON:
        write_json("backups", {"backups": documents})
    elif rows:
        headings = ("NAME", "STATE", "STARTED", "CLUSTER", "SHARDS", "RECORDS", "SIZE", "AUTH", "ENCRYPTION")
        click.echo(table(headings, rows, right=("SHARDS", "RECORDS", "SIZE")))
    else:
        note(f"no backups in {hide_passwords(location)}")


@backup.command()
@_location_and_name_arguments
@key_file_options
@output_option
def verify(location: str, name: str | None, key_file: "BackupKeyFile | None", output: str) -> None:
    """Check that a backup is complete and undamaged.

    Checks every file and every record, and each shard against the hash that it had in the cluster. Needs no cluster. NAME defaults
    to the newest complete backup.

    \b
    raftcache backup verify ./backups
    """
    from raftcache.cli.backup.restore import verify_backup

    with _translate_archive_errors():
        archive = _find_backup(location, name, key_file, complete=True)
        manifest = verify_backup(archive)
    _print_backup("verified", archive, manifest, output)


@backup.command()
@_location_and_name_arguments
@click.option("--namespace", metavar="NAME", help="Restore only this namespace, into a cluster that is in use.")
@click.option("--into", metavar="NAME", help="The name that it gets there, which must be free. Default: its own.")
@click.option("--without-users", is_flag=True, help="Restore no users, roles or tokens. It opens no closed backup.")
@key_file_options
@_rate_option("0")
@target_options
@output_option
def restore(
    *,
    location: str,
    name: str | None,
    key_file: "BackupKeyFile | None",
    namespace: str | None,
    into: str | None,
    without_users: bool,
    rate: int,
    target: Target,
    output: str,
) -> None:
    """Restore a backup into a new cluster, or one namespace into any.

    With --namespace, the cluster keeps serving. The new namespace appears when all its keys are written, and nothing else changes.

    For a whole backup, create the cluster first, with a shard for each 2 GiB of data. It must hold no keys, which `init --for-restore` ensures. It
    refuses clients until the restore is complete; after an interruption run the same command again. NAME defaults to the newest
    complete backup. Leases and their keys, locks, sessions and keys that have expired since are not restored.

    Users, roles and tokens come back as they were saved, also those that were revoked since. If access control was on, it is on
    before the first key is written. Create the cluster with `init --admin NAME` and restore as that user, who stays as it is.

    \b
    raftcache init --for-restore --endpoint 10.0.1.1:7400 --peers 10.0.1.1:7401,10.0.1.2:7401,10.0.1.3:7401
    raftcache backup restore ./backups --endpoints 10.0.1.1:7400
    raftcache backup restore ./backups --namespace sessions --into sessions-yesterday
    """
    from raftcache.cli.backup.restore import restore_backup

    if namespace is not None:
        _restore_namespace(
            location, name, key_file, target, namespace=namespace, into=into or namespace, rate=rate, output=output
        )
        return
    if into is not None:
        raise click.UsageError("--into needs --namespace, which says what to restore")
    with _translate_archive_errors():
        archive = _find_backup(location, name, key_file, complete=True)
        cluster, begun = restore_backup(archive, target, with_users=not without_users, bytes_per_second=rate)
    revision, switch = str(begun.revision), "on" if begun.access_control else "off"
    text = (
        f"restored {archive.url} into cluster {cluster}; revisions continue from {revision}; access control is {switch}"
    )
    document = {"name": archive.name, "cluster": str(cluster), "revision": revision, "access_control": switch}
    show(output, "restore", document, text)


def _restore_namespace(
    location: str,
    name: str | None,
    key_file: "BackupKeyFile | None",
    target: Target,
    *,
    namespace: str,
    into: str,
    rate: int,
    output: str,
) -> None:
    """Restores `namespace` from the backup `name`, or from the newest one, under the name `into`, and prints the result."""
    from raftcache.cli.backup.namespace_restore import restore_namespace

    with interrupt_on_termination(), _translate_archive_errors():
        archive = _find_backup(location, name, key_file, complete=True)
        keys, expired = restore_namespace(archive, target, name=namespace, into=into, bytes_per_second=rate)
    text = f"restored {plural(keys, 'key')} of {archive.url} into namespace {into}; {expired:,} had expired"
    show(output, "namespace-restore", {"name": archive.name, "namespace": into, "keys": keys, "expired": expired}, text)


def _find_backup(
    location: str, name: str | None, key_file: "BackupKeyFile | None", *, complete: bool
) -> "BackupArchive":
    """Returns the backup `name` in `location`. Without a name, it returns the newest complete backup, or the newest
    unfinished one if `complete` is false.

    Raises: `CliError` if there is no such backup, or if the choice would be a guess: the backups come from several
    clusters, one is dated in the future, or a manifest is unreadable.
    """
    from raftcache.storage.backup.archive import BackupArchive

    shown = hide_passwords(location)
    hint = f"`raftcache backup list {shown}` shows those that exist"
    if name is not None:
        if not (archive := BackupArchive(location, name, key_file)).exists():
            raise CliError(f"there is no backup {archive.url}", code=ExitCode.NOT_FOUND, hint=hint)
        return archive
    manifests = read_candidates(location, key_file, lambda manifest: manifest.complete == complete)
    fitting = list(manifests)
    if not fitting:
        raise CliError(f"{shown} holds no {_state_name(complete)} backup", code=ExitCode.NOT_FOUND, hint=hint)
    if len({manifests[archive].cluster for archive in fitting}) > 1:
        raise CliError(f"{shown} holds backups of several clusters: name one", code=ExitCode.USAGE, hint=hint)
    newest = max(fitting, key=lambda archive: manifests[archive].started_ms)
    if len(fitting) > 1 and manifests[newest].started_ms > SystemClock().wall_ms() + CLOCK_SKEW_MS_MAX:
        message = f"{newest.url} is dated in the future, so it may not be the newest backup: name one"
        raise CliError(message, code=ExitCode.USAGE, hint=hint)
    return newest


@contextmanager
def _translate_archive_errors() -> Iterator[None]:
    """Turns an error of the backup store, or a damaged backup, into a `CliError` with a hint."""
    from raftcache.storage.backup.archive import ArchiveError, BackupKeyMismatch

    try:
        yield
    except BackupKeyMismatch as error:
        raise CliError(str(error), code=ExitCode.PERMISSION, hint=KEY_MISMATCH_HINT) from error
    except ArchiveError as error:
        raise CliError(str(error), hint="`raftcache help backup` says what a location needs") from error
    except Corruption as error:
        raise CliError(f"the backup is damaged: {error.message}", hint="use another backup") from error


def _print_backup(done: str, archive: "BackupArchive", manifest: "BackupManifest", output: str) -> None:
    """Prints the summary of a backup. `done` is the verb that the line begins with, such as "saved"."""
    document = _backup_document(archive, manifest)
    encryption = f"encrypted with the key {manifest.key_id}" if manifest.key_id else "not encrypted"
    text = (
        f"{done} {archive.url}: {plural(manifest.key_records, 'record')}, {_format_size(document['plain_bytes'])} compressed to "
        f"{_format_size(document['stored_bytes'])}; all shards as of {document['started']} "
        f"or up to {manifest.window_ms / 1000:.1f} s later; access control {document['access_control']}, "
        f"{plural(document['users'], 'user')}; {encryption}"
    )
    show(output, "backup", document, text)


def _backup_document(archive: "BackupArchive", manifest: "BackupManifest") -> Document:
    """Returns a backup's summary as a JSON document. `access_control` is None while the backup is unfinished."""
    auth = manifest.auth
    switch = "on" if auth is not None and auth.enabled else "off"
    return {
        "name": archive.name,
        "state": _state_name(manifest.complete),
        "started": format_timestamp(manifest.started_ms, "seconds"),
        "key_id": manifest.key_id or None,
        "window_ms": manifest.window_ms,
        "cluster": str(manifest.cluster),
        "shards": len(manifest.shards),
        "missing_slots": manifest.missing_slots,
        "namespaces": [namespace.name for namespace in manifest.namespaces],
        "access_control": switch if manifest.complete else None,
        "users": auth.users if auth else 0,
        "roles": auth.roles if auth else 0,
        "tokens": auth.tokens if auth else 0,
        "records": str(manifest.key_records),
        "plain_bytes": sum(part.plain_bytes for part in manifest.parts),
        "stored_bytes": sum(part.stored_bytes for part in manifest.parts),
    }


def _state_name(complete: bool) -> str:
    return "complete" if complete else "unfinished"


def _format_size(count: int) -> str:
    return f"{count / 1e6:,.1f} MB" if count >= 1e6 else f"{count / 1e3:.1f} kB"
