"""`raftcache backup`: save a running cluster, list and verify backups, restore one or a namespace of it."""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from datetime import datetime
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

import click

from raftcache.backup.interval import report_interval
from raftcache.catalog.backup_status import INTERVAL_MS_MIN
from raftcache.catalog.settings import MINUTE_MS, YEAR_MS
from raftcache.cli.backup.keys import PLAIN_BACKUP_HINT, WRONG_KEY_HINT, key_file_options, keygen
from raftcache.cli.terminal import table
from raftcache.clock import SystemClock
from raftcache.config.quantities import format_duration
from raftcache.errors import Corruption
from raftcache.net.addresses import hide_passwords
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Decorated, Target, parse_seconds, size, target_options, yes_option
from raftcache.toolkit.output import JSON, Document, format_timestamp, note, output_option, plural, show, write_json
from raftcache.toolkit.reporter import Reporter
from raftcache.toolkit.signals import interrupt_on_termination

if TYPE_CHECKING:
    from raftcache.backup.namespace_restore import RestoredNamespace
    from raftcache.backup.retention import RetentionPolicy
    from raftcache.storage.backup.archive import BackupArchive
    from raftcache.storage.backup.keys import BackupKeyFile
    from raftcache.storage.backup.manifest import BackupManifest

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")
_KEEP_OPTIONS = {
    "--keep": "Keep the newest N backups.",
    "--keep-hourly": "Keep the last backup of each of the last N hours.",
    "--keep-daily": "Keep the last backup of each of the last N days (UTC).",
    "--keep-weekly": "Keep the last backup of each of the last N weeks, which begin on Monday.",
}


@click.group()
def backup() -> None:
    """Save, list, verify and restore backups.

    LOCATION is a directory on this machine, or the URL of an object store that fsspec supports. It can hold any number
    of backups. For these commands, --timeout applies to each request rather than to the whole command.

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
    about = "Uncompressed bytes per second, such as 20MiB; 0 means no limit."
    about += "" if default else "  [default: 6MiB for each node]"
    return click.option("--rate", type=size, metavar="SIZE", default=default, show_default=True, help=about)


def _interval_ms(text: str) -> int:
    """Parses the time between two backups, such as `6h`, into milliseconds. Raises: `BadParameter`."""
    interval_ms = round(parse_seconds(text) * 1000)
    if not INTERVAL_MS_MIN <= interval_ms <= YEAR_MS:
        raise click.BadParameter(f"{text!r} is not an interval; use a value such as 30m, 24h or 7d (1s to 365d)")
    return interval_ms


def _past_time(text: str) -> tuple[int, bool]:
    """Parses a time in ISO 8601, or an age. Returns milliseconds since 1970, and whether the text was an exact time.

    Raises: `BadParameter`.
    """
    now_ms = SystemClock().wall_ms()
    advice = "use a value such as 2027-01-31T14:05:00Z, 2027-01-31T15:05+01:00, or 20m for 20 minutes ago"
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        if not 0 < (age_ms := parse_seconds(text) * 1000) < now_ms:
            raise click.BadParameter(f"{text!r} is not a time; {advice}") from None
        return now_ms - round(age_ms), False
    if moment.tzinfo is None:
        raise click.BadParameter(f"{text!r} has no time zone; {advice}")
    # A minute allows for a node whose clock is ahead.
    if not 0 <= (time_ms := round(moment.timestamp() * 1000)) <= now_ms + MINUTE_MS:
        raise click.BadParameter(f"{text!r} is not between 1970 and now, {format_timestamp(now_ms, 'seconds')}")
    return time_ms, True


def _retention_options(function: Callable[..., None]) -> Callable[..., None]:
    """Adds the options `--keep...` to a command, which gets them as `retention`: a `RetentionPolicy`, or None."""

    @wraps(function)
    def run(**options: Any) -> None:
        from raftcache.backup.retention import RetentionPolicy

        policy = RetentionPolicy(*(options.pop(name[2:].replace("-", "_")) or 0 for name in _KEEP_OPTIONS))
        function(retention=policy if any(policy) else None, **options)

    for name, about in reversed(_KEEP_OPTIONS.items()):
        click.option(name, type=click.IntRange(min=1), metavar="N", help=about)(run)
    return run


@backup.command()
@_location_and_name_arguments
@_retention_options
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
    retention: "RetentionPolicy | None",
    resume: bool,
    yes: bool,
    rate: int | None,
    target: Target,
    output: str,
) -> None:
    """Back up a running cluster.

    The backup contains every write that was acknowledged before it began. Each shard is saved as of a single point in
    time. NAME defaults to the current time in UTC.

    The backup also contains the users, roles and tokens, including the hashes of their secrets. The role `backup` is
    sufficient to run this command.

    With a --keep option, the command verifies the new backup and then deletes the older backups that no --keep option
    retains. Backups that were saved with a NAME are never deleted. The command asks for confirmation before it deletes
    several backups.

    \b
    raftcache backup save ./backups
    raftcache backup save s3://bucket/cache before-upgrade --rate 20MB
    raftcache backup save ./backups --key-file backup.key
    raftcache backup save ./backups --resume
    """
    from raftcache.backup.on_demand import apply_retention, save_on_demand
    from raftcache.backup.retention import BackupSeries

    if name is not None and not _NAME.fullmatch(name):
        raise click.UsageError(
            "NAME must have 1 to 128 characters from A-Z a-z 0-9 _ . - and begin with a letter or digit"
        )
    if name is not None and retention is not None:
        raise click.UsageError("--keep applies only to backups that are named automatically: omit NAME")
    series, reporter = BackupSeries(location, key_file=key_file), Reporter(yes=yes)
    with _translate_archive_errors():
        archive, manifest = save_on_demand(
            series, name, target, reporter, resume=resume, verify=retention is not None, bytes_per_second=rate
        )
        _print_backup("saved", archive, manifest, output)
        if retention is not None:
            apply_retention(series, manifest, retention, target, reporter)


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
@_retention_options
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
    retention: "RetentionPolicy | None",
    yes: bool,
    rate: int | None,
    target: Target,
    output: str,
) -> None:
    """Save backups on a schedule, and delete old ones.

    Run one instance of this command per cluster, as a service. It runs until it receives SIGTERM. It saves a backup
    immediately if the most recent scheduled backup is missing, and it retries after a failure.

    Each new backup is read back and verified before an old one is deleted. Only scheduled backups of the same cluster
    and interval are ever deleted. A backup is retained if any --keep option applies to it, and the default is --keep 7
    --keep-daily 7. If the options would delete several backups at startup, the command retains as many backups as it
    found, unless you add --yes.

    The command also tells the cluster how often to expect a backup, so that `raftcache status` and an alert report when
    a backup is overdue.

    \b
    raftcache backup schedule s3://bucket/cache --every 24h --at 03:00 --keep 7
    raftcache backup schedule ./backups --every 1h --keep-hourly 24 --keep-daily 7 --keep-weekly 4
    """
    from raftcache.backup.retention import DEFAULT_RETENTION
    from raftcache.backup.schedule import BackupSchedule, BackupScheduler

    offset_ms = (at.hour * 60 + at.minute) * 60_000
    plan = BackupSchedule(
        interval_ms=every,
        offset_ms=offset_ms,
        retention=retention or DEFAULT_RETENTION,
        bytes_per_second=rate,
        deletes_excess=yes,
    )
    with suppress(KeyboardInterrupt), interrupt_on_termination():
        for archive, manifest in BackupScheduler(location, target, plan, Reporter(), key_file).run():
            _print_backup("verified", archive, manifest, output)
            note(f"the next backup is due at {format_timestamp(plan.period_of(manifest.started_ms).stop, 'seconds')}")


@backup.command()
@click.argument("interval", type=lambda text: 0 if text.lower() == "never" else _interval_ms(text))
@target_options
@output_option
def expect(interval: int, target: Target, output: str) -> None:
    """Tell the cluster how often to expect a backup.

    `raftcache status` and an alert then report when a backup is overdue. `raftcache backup schedule` sets the interval
    automatically. Use this command if your own scheduler runs `raftcache backup save`, or use it with `never` after you
    stop a schedule.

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
    """List the backups in a location, with their key counts.

    The command reads only the manifests of the backups, and does not need a running cluster.

    \b
    raftcache backup list ./backups
    """
    from raftcache.storage.backup.archive import BackupArchive, BackupKeyMismatch, read_manifests

    if "://" not in location and not os.path.exists(os.path.expanduser(location)):
        raise CliError(f"the directory {location} does not exist, or is not accessible", code=ExitCode.NOT_FOUND)
    with _translate_archive_errors():
        found, errors = read_manifests(BackupArchive.all_in(location, key_file))
    documents = [_backup_document(*each) for each in found]
    for name, error in errors.items():
        if isinstance(error, BackupKeyMismatch):
            state = "needs-key" if error.key_id else "unauthenticated"
            started = format_timestamp(error.started_ms, "seconds")
            documents.append({"name": name, "state": state, "started": started, "key_id": error.key_id or None})
        else:
            note(str(error))
            documents.append({"name": name, "state": "unreadable"})
    documents.sort(key=lambda each: each["name"])
    if output == JSON:
        write_json("backups", {"backups": documents})
    elif documents:
        click.echo(_backup_table(sorted(documents, key=lambda each: each.get("started", "unknown"))))
    else:
        note(f"no backups in {hide_passwords(location)}")


def _backup_table(documents: list[Document]) -> str:
    """Returns one row for each backup. It shows their clusters only if those differ."""
    has_several = len({each["cluster"] for each in documents if "cluster" in each}) > 1
    rows = []
    for each in documents:
        content = ["", *"----", ""]
        if "cluster" in each:
            counts = (each["namespace_keys"] or {}).items()
            content = [
                each["cluster"] if has_several else "",
                each["shards"],
                _format_size(each["stored_bytes"]),
                each["access_control"] or "-",
                f"{int(each['keys']):,}",
                "; ".join(f"{name} {int(keys):,}" for name, keys in counts if int(keys)),
            ]
        rows.append(
            [each["name"], each["state"], each.get("started", "-"), each.get("key_id", "-") or "none", *content]
        )
    headings = ("NAME", "STATE", "STARTED", "ENCRYPTION", "CLUSTER", "SHARDS", "SIZE", "AUTH", "KEYS", "BY NAMESPACE")
    return table(headings, rows, right=("SHARDS", "SIZE", "KEYS"), optional=("CLUSTER", "BY NAMESPACE"))


@backup.command()
@_location_and_name_arguments
@key_file_options
@output_option
def verify(location: str, name: str | None, key_file: "BackupKeyFile | None", output: str) -> None:
    """Check that a backup is complete and undamaged.

    The command checks every file and every record, and compares each shard with the hash that it had in the cluster. It
    does not need a running cluster. NAME defaults to the newest complete backup.

    \b
    raftcache backup verify ./backups
    """
    from raftcache.backup.restore import verify_backup
    from raftcache.backup.selection import BackupSelector

    reporter = Reporter()
    with _translate_archive_errors():
        archive = BackupSelector(location, name, key_file, reporter).select()
        manifest = verify_backup(archive, reporter)
    _print_backup("verified", archive, manifest, output)


@backup.command()
@_location_and_name_arguments
@click.option(
    "--namespace",
    "patterns",
    metavar="NAME",
    multiple=True,
    help="Restore this namespace into a cluster that is in use. Repeat it, or write 'redis-*' for all Redis databases.",
)
@click.option(
    "--before",
    type=_past_time,
    metavar="TIME",
    help="Use the last backup from before this time: 2027-01-31T14:05:00Z, or 20m for 20 minutes ago.",
)
@click.option("--into", metavar="NAME", help="Restore the namespace under this name instead.")
@click.option("--quick", is_flag=True, help="Verify only the files of the selected namespaces, while reading them.")
@click.option("--force", is_flag=True, help="Restore even if the nodes seem to have too little disk space.")
@click.option("--without-users", is_flag=True, help="Skip users, roles and tokens, even if access control was enabled.")
@click.option("--allow-empty", is_flag=True, help="Restore the users and settings of a backup that has no keys.")
@key_file_options
@_rate_option("0")
@yes_option
@target_options
@output_option
def restore(
    *,
    location: str,
    name: str | None,
    key_file: "BackupKeyFile | None",
    patterns: tuple[str, ...],
    before: tuple[int, bool] | None,
    into: str | None,
    quick: bool,
    force: bool,
    without_users: bool,
    allow_empty: bool,
    rate: int,
    yes: bool,
    target: Target,
    output: str,
) -> None:
    """Restore namespaces in place, or everything into a new cluster.

    NAME defaults to the newest complete backup. Leases and their keys, locks, sessions, and keys that have expired
    since the backup are not restored. If a restore is interrupted, the command prints how to continue it. If access
    control is enabled, you need the role admin.

    Use --namespace to undo a FLUSHALL or an accidental deletion while clients stay connected. Each namespace switches
    to its restored keys atomically. The command asks for confirmation before it replaces existing keys, and keeps the
    replaced keys in a namespace with another name.

    To restore a whole backup, first create a cluster with one shard per 2 GiB of data. The cluster must be empty, which
    `init --for-restore` ensures. It rejects client requests until the restore is complete.

    Restoring a whole backup also restores its users, roles and tokens, including any that were revoked after the backup
    was saved. If access control was enabled in the backup, it is enabled before the first key is written. Create the
    cluster with `init --admin NAME` and run the restore as that user, which the restore does not change.

    \b
    raftcache backup restore ./backups --namespace 'redis-*' --before 20m
    raftcache backup restore ./backups --namespace sessions --into sessions-yesterday
    raftcache init --for-restore --endpoint 10.0.1.1:7400 --peers 10.0.1.1:7401,10.0.1.2:7401,10.0.1.3:7401
    raftcache backup restore ./backups --endpoints 10.0.1.1:7400
    """
    from raftcache.backup.namespace_restore import NamespaceRestorer, identify_cluster, matches
    from raftcache.backup.restore import require_keys, verify_files
    from raftcache.backup.selection import BackupSelector

    if name is not None and before is not None:
        raise click.UsageError("give either NAME or --before")
    if patterns and allow_empty:
        raise click.UsageError(
            "--allow-empty applies only to a whole backup; to empty a namespace, use `raftcache del --all`"
        )
    if not patterns and (into is not None or quick):
        raise click.UsageError("--into and --quick require --namespace")
    reporter = Reporter(yes=yes)
    with interrupt_on_termination(), _translate_archive_errors():
        cluster = identify_cluster(target) if patterns else 0
        before_ms, is_exact = before or (None, False)
        archive = BackupSelector(location, name, key_file, reporter, before_ms).select_for_restore(
            cluster, partial(matches, patterns or ["*"]), strict=bool(patterns) and not is_exact
        )
        if not patterns:
            if not allow_empty:
                require_keys(archive)
            _restore_cluster(archive, target, output, with_users=not without_users, check_space=not force, rate=rate)
            return
        restorer = NamespaceRestorer(archive, target, reporter, bytes_per_second=rate)
        planned = restorer.plan(patterns, into, check_space=not force)
        if not quick:
            verify_files(archive, restorer.manifest, reporter)
        _print_restored(archive, (restorer.restore(saved, name) for name, saved in planned.items()), output)


def _restore_cluster(
    archive: "BackupArchive", target: Target, output: str, *, with_users: bool, check_space: bool, rate: int
) -> None:
    from raftcache.backup.restore import restore_backup

    cluster, begun = restore_backup(
        archive, target, Reporter(), with_users=with_users, check_space=check_space, bytes_per_second=rate
    )
    revision, switch = str(begun.revision), "on" if begun.access_control else "off"
    text = (
        f"restored {archive.url} into cluster {cluster}; revisions continue from {revision}; access control is {switch}"
    )
    document = {"name": archive.name, "cluster": str(cluster), "revision": revision, "access_control": switch}
    show(output, "restore", document, text)


def _print_restored(archive: "BackupArchive", outcomes: Iterator["RestoredNamespace"], output: str) -> None:
    """Reports each namespace as soon as it is restored. Raises: `CliError` if none had a key to restore."""
    restored = []
    for each in outcomes:
        outcome = (
            f"was restored with {plural(each.keys, 'key')}"
            if each.keys
            else "is unchanged, because there were no keys to restore"
        )
        note(f"namespace {each.namespace} {outcome}; {each.expired:,} had expired")
        if old := each.replaced_namespace:
            note(f"the replaced keys are in {old}; when you no longer need them: raftcache namespace drop {old}")
        restored.append(each)
    if not (keys := sum(each.keys for each in restored)):
        raise CliError(f"{archive.url} has no key to restore; nothing was changed", code=ExitCode.NOT_FOUND)
    namespaces = [asdict(each) | {"keys": str(each.keys), "expired": str(each.expired)} for each in restored]
    document = {"name": archive.name, "keys": str(keys), "namespaces": namespaces}
    show(output, "namespace-restore", document, f"restored {plural(keys, 'key')} of {archive.url}")


@contextmanager
def _translate_archive_errors() -> Iterator[None]:
    """Turns an error of the backup store, or a damaged backup, into a `CliError` with a hint."""
    from raftcache.storage.backup.archive import ArchiveError, BackupKeyMismatch

    try:
        yield
    except BackupKeyMismatch as error:
        hint = WRONG_KEY_HINT if error.key_id else PLAIN_BACKUP_HINT
        raise CliError(str(error), code=ExitCode.PERMISSION, hint=hint) from error
    except ArchiveError as error:
        raise CliError(str(error), hint="see `raftcache help backup` for the requirements of a location") from error
    except Corruption as error:
        raise CliError(f"the backup is damaged: {error.message}", hint="use another backup") from error


def _print_backup(done: str, archive: "BackupArchive", manifest: "BackupManifest", output: str) -> None:
    """Prints the summary of a backup. `done` is the verb that the line begins with, such as "saved"."""
    document = _backup_document(archive, manifest)
    encryption = f"encrypted with the key {manifest.key_id}" if manifest.key_id else "not encrypted"
    text = (
        f"{done} {archive.url}: {plural(manifest.key_count, 'key')}, {_format_size(document['plain_bytes'])} compressed to "
        f"{_format_size(document['stored_bytes'])}; all shards as of {document['started']} "
        f"or up to {manifest.window_ms / 1000:.1f} s later; access control {document['access_control']}, "
        f"{plural(document['users'], 'user')}; {encryption}"
    )
    show(output, "backup", document, text)


def _backup_document(archive: "BackupArchive", manifest: "BackupManifest") -> Document:
    """Returns a backup's summary as a JSON document. `access_control` is None while the backup is unfinished."""
    auth, counts = manifest.auth, manifest.key_counts()
    switch = "on" if auth is not None and auth.enabled else "off"
    return {
        "name": archive.name,
        "state": "complete" if manifest.complete else "unfinished",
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
        "keys": str(manifest.key_count),
        "namespace_keys": counts and {name: str(keys) for name, keys in counts.items()},
        "plain_bytes": str(sum(part.plain_bytes for part in manifest.parts)),
        "stored_bytes": str(sum(part.stored_bytes for part in manifest.parts)),
    }


def _format_size(digits: str) -> str:
    count = int(digits)
    return f"{count / 1e6:,.1f} MB" if count >= 1e6 else f"{count / 1e3:.1f} kB"
