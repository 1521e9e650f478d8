"""Restores namespaces of a backup into a cluster that is in use, in place or under another name.

    fill NAME.restoring-ID ──► give it its limits ──► in one step: it becomes NAME, and NAME becomes NAME.replaced-ID

Rules of this file:
- The keys are written as a client writes them, so they get new revisions, and nothing else in the cluster changes.
- The name moves last, after the checksums of all that was read have matched. So clients see all restored keys or none.
- No key is deleted. The replaced namespace is dropped only if it is empty.
- An existing namespace keeps its kind and settings, because its clients may depend on them.
- Each attempt has a temporary namespace of its own, so two runs cannot mix their keys.
- A write to a collection cannot be repeated safely. So if a node fails during one, the restore starts again.
"""

import threading
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from typing import NoReturn

from raftcache.admin.v1 import admin_pb2
from raftcache.catalog.namespaces import check_name
from raftcache.cli import losses
from raftcache.cli.backup.restore import THREADS, change_namespace, complete_manifest, saved_settings
from raftcache.cli.backup.restore_space import RestoreDestination, wait_for_room
from raftcache.cli.backup.saved_keys import RestorableKey, read_namespace
from raftcache.cli.toolkit.admin_client import AdminClient
from raftcache.cli.toolkit.connect import open_client
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.failures import to_cli_error
from raftcache.cli.toolkit.options import Target, confirm
from raftcache.cli.toolkit.output import as_document, note, plural, printable
from raftcache.cli.toolkit.progress import TransferProgress
from raftcache.cli.transfer.collection_writer import CollectionWriter, KeyTtl
from raftcache.cli.transfer.importer import ClusterClock
from raftcache.cli.transfer.namespace_commands import NamespaceCommands
from raftcache.cli.transfer.temporary_namespace import create_temporary_namespace, drop_temporary_namespace
from raftcache.cli.transfer.value_writer import ValueWriter
from raftcache.client.model.errors import AmbiguousResult, DeadlineExceeded
from raftcache.client.sync_client import Client
from raftcache.errors import NamespaceNotFound, OutcomeUnknown, PermissionDenied, RaftCacheError, Unavailable
from raftcache.ids import REPLACED_MARK, RESTORING_MARK, base_name
from raftcache.statemachine.model.slots import is_pinned, pinned_slot
from raftcache.statemachine.tables.namespaces import Namespace
from raftcache.storage.backup.archive import BackupArchive

ATTEMPTS_MAX = 3
"""The most attempts to restore a namespace when outages interrupt it. Each attempt may write all keys."""
OUTAGE_ERRORS = (AmbiguousResult, DeadlineExceeded, OutcomeUnknown, Unavailable)
"""The errors of a write that come from an outage, and not from its key. The restore starts again after them."""


@dataclass(slots=True)
class RestoredNamespace:
    """The outcome of restoring one namespace. If no key was left to restore, it is unchanged."""

    namespace: str
    keys: int
    expired: int
    replaced_namespace: str | None = None
    """The namespace that now holds the replaced keys, if there were any."""


def matches(patterns: Sequence[str], name: str) -> bool:
    """Returns whether one of `patterns` selects a namespace. Wildcards skip what restores and conversions have left."""
    return name in patterns or (base_name(name) == name and any(fnmatchcase(name, each) for each in patterns))


class NamespaceRestorer:
    """Restores namespaces of `archive` into the cluster `target`. It asks before it replaces keys, unless `yes` is set.

    `bytes_per_second` limits the rate at which keys are restored; 0 means no limit.
    Its methods raise `CliError`, `RaftCacheError` and `OSError`.
    """

    def __init__(self, archive: BackupArchive, target: Target, *, yes: bool, bytes_per_second: int = 0) -> None:
        self.manifest = complete_manifest(archive)
        self._archive = archive
        self._target = target
        self._yes = yes
        self._bytes_per_second = bytes_per_second
        self._confirmed: set[str] = set()

    def plan(self, patterns: Sequence[str], into: str | None, *, check_space: bool) -> dict[str, Namespace]:
        """Returns the saved namespaces that `patterns` select, by the names that they will get, once the user agrees."""
        counts = self.manifest.key_counts()
        with_keys = [each for each in self.manifest.namespaces if counts is None or counts[each.name]]
        for pattern in patterns:
            if not any(matches([pattern], each.name) for each in with_keys):
                message = f"{self._archive.url} has no keys in a namespace {pattern}; nothing was changed"
                others = ", ".join(each.name for each in with_keys) or "no keys at all"
                hint = f"it has {others}; `raftcache backup list {self._archive.location}` shows the other backups"
                raise CliError(message, code=ExitCode.NOT_FOUND, hint=hint)
        wanted = [each for each in with_keys if matches(patterns, each.name)]
        if into is not None:
            check_name(into)
            if len(wanted) > 1:
                raise CliError(f"--into takes one namespace, and {len(wanted)} are selected", code=ExitCode.USAGE)
        planned = {into or each.name: each for each in wanted}
        with AdminClient(self._target) as admin:
            existing = _existing(admin)
            _check_rights(self._target, planned)
            if check_space:
                self._check_space(admin, [self._destination(saved, name, existing) for name, saved in planned.items()])
        named = {name for name in (*existing, *(counts or ())) if any(fnmatchcase(name, each) for each in patterns)}
        if skipped := sorted(named - {each.name for each in wanted}):
            note(f"skipping {', '.join(skipped)}: without saved keys, or left by a restore or a conversion")
        for name, saved in planned.items():
            if counts is not None:
                note(f"it has {plural(counts[saved.name], 'key')} for {name}")
            if name in existing and (settings := saved_settings(saved)) != existing[name].settings:
                described = ", ".join(f"{field} {value}" for field, value in as_document(settings).items() if value)
                note(f"{name} keeps its present settings; the backup has {described}")
        self._confirm([existing[name] for name in planned if name in existing])
        return planned

    def _destination(self, saved: Namespace, name: str, existing: dict[str, admin_pb2.Namespace]) -> RestoreDestination:
        """Places a pinned namespace where its lost keys were, because only that shard can reuse their space."""
        slot: int | None
        if name in existing:
            pinned, slot = existing[name].HasField("pinned_slot"), existing[name].pinned_slot
        else:
            pinned = is_pinned(saved.number)
            slot = pinned_slot(saved.number) if name == saved.name else None
        return RestoreDestination(self.manifest.used_bytes(saved), pinned, slot if pinned else None)

    def _check_space(self, admin: AdminClient, destinations: list[RestoreDestination]) -> None:
        """Refuses a restore that would fill a disk, because clients would get errors and caches would be evicted."""
        try:
            cluster = admin.with_retries(admin.cluster)
            wait_for_room(destinations, cluster, lambda: admin.call_with_retries(admin_pb2.GetLoadRequest()))
        except PermissionDenied:
            note("the nodes' disk space is not checked, because that needs the right to monitor")

    def restore(self, saved: Namespace, name: str) -> RestoredNamespace:
        """Gives the namespace `name` the keys of `saved`, and no others."""
        for attempt in range(1, ATTEMPTS_MAX + 1):
            with AdminClient(self._target) as admin, ExitStack() as cleanup:
                existing = _existing(admin)
                settings = existing[name].settings if name in existing else saved_settings(saved)
                _, pinned, slot = self._destination(saved, name, existing)
                temporary = create_temporary_namespace(
                    admin, name, mark=RESTORING_MARK, pinned=pinned, existing=list(existing), slot=slot
                )
                cleanup.callback(drop_temporary_namespace, admin, temporary)
                try:
                    restored = RestoredNamespace(name, *self._write_keys(saved, temporary))
                except (*OUTAGE_ERRORS, CliError) as error:
                    if isinstance(error, CliError) and error.code is not ExitCode.UNAVAILABLE:
                        raise
                    note(f"attempt {attempt} of {ATTEMPTS_MAX} has failed: {error.message}")
                    continue
                if restored.keys:
                    restored.replaced_namespace = self._put_in_place(admin, settings, name=name, temporary=temporary)
                    cleanup.pop_all()
                return restored
        hint = "`raftcache status` shows what is wrong"
        raise CliError(f"{name} is not restored", code=ExitCode.UNAVAILABLE, hint=hint)

    def _write_keys(self, saved: Namespace, temporary: str) -> tuple[int, int]:
        """Returns how many keys were written, and how many were left out as expired."""
        shards = list(self.manifest.shards.values())
        if is_pinned(saved.number):
            shards = [shard for shard in shards if shard.head.owns(pinned_slot(saved.number))]
        records = sum(shard.head.records for shard in shards)
        progress = TransferProgress(f"restoring {saved.name}", records, bytes_per_second=self._bytes_per_second)
        keys = (key for shard in shards for key in read_namespace(self._archive, shard, saved.number, progress))
        reading, writers = threading.Lock(), list[_KeyWriter]()

        def next_key() -> RestorableKey | None:
            with reading:
                return next(keys, None)

        def write() -> None:
            with AdminClient(self._target) as admin, open_client(replace(self._target, namespace=temporary)) as client:
                writers.append(writer := _KeyWriter(client, NamespaceCommands(admin, temporary), progress))
                writer.write(iter(next_key, None))

        progress.run([write] * THREADS, threads=THREADS)
        return sum(each.written for each in writers), sum(each.expired for each in writers)

    def _put_in_place(
        self, admin: AdminClient, settings: admin_pb2.NamespaceSettings, *, name: str, temporary: str
    ) -> str | None:
        """Gives `name` to the namespace `temporary`, and returns `RestoredNamespace.replaced_namespace`."""
        (filled,) = admin.with_retries(lambda: admin.namespaces(temporary))
        if 0 < settings.bytes_max < filled.used_bytes or 0 < settings.keys_max < filled.keys:
            note(f"the restored keys exceed the limit of {name}, so it {losses.over_limit_outcome(settings)}")
        # Dividing a quota among the shards takes time, and clients would wait for that if it came with the name.
        change_namespace(admin, temporary, settings)
        # Clients may have created or filled the namespace meanwhile.
        present = [each for each in _existing(admin).values() if each.name == name]
        self._confirm(present)
        old_name = REPLACED_MARK.join(temporary.rsplit(RESTORING_MARK, 1))
        # The effect of a write that is retried across this step stays behind, so the restored keys get it at most once.
        request = admin_pb2.ReplaceNamespaceRequest(
            name=name, replacement=temporary, replacement_number=filled.number, old_name=old_name, ignore_retries=True
        )
        admin.call_with_retries(request)
        try:
            # Unlike the statistics, a scan cannot miss the last writes.
            with open_client(replace(self._target, namespace=old_name)) as client:
                if list(client.scan(limit=1, keys_only=True)):
                    return old_name
            admin.call_with_retries(admin_pb2.DropNamespaceRequest(name=old_name))
        except (CliError, RaftCacheError) as error:
            # The restore has succeeded all the same.
            return None if isinstance(error, NamespaceNotFound) and not present else old_name
        return None

    def _confirm(self, namespaces: list[admin_pb2.Namespace]) -> None:
        """Asks once for each of these namespaces that has keys."""
        asked = [each for each in namespaces if each.name not in self._confirmed and losses.may_hold_keys(each)]
        confirm("\n".join(map(losses.of_replacement, asked)), yes=self._yes)
        self._confirmed.update(each.name for each in asked)


def _check_rights(target: Target, names: Iterable[str]) -> None:
    """Reads from a temporary name of each namespace, as only its administrator may. So missing rights show at once."""
    for name in names:
        temporary = replace(target, namespace=f"{name}{RESTORING_MARK}00000000")
        try:
            with suppress(NamespaceNotFound), open_client(temporary) as client:
                client.get("key")
        except PermissionDenied as error:
            message, hint = f"a restore needs the right --admin on {name}", "name an administrator with --user"
            raise CliError(message, code=ExitCode.PERMISSION, hint=hint) from error


def _existing(admin: AdminClient) -> dict[str, admin_pb2.Namespace]:
    return {each.name: each for each in admin.with_retries(lambda: admin.namespaces(""))}


class _KeyWriter:
    """Writes keys of a backup into one namespace in batches, and counts those that it wrote and those that had expired."""

    def __init__(self, client: Client, commands: NamespaceCommands, progress: TransferProgress) -> None:
        self.written = self.expired = 0
        self._progress = progress
        self._clock = ClusterClock(client)
        self._values = ValueWriter(client, _raise_failure)
        self._collections = CollectionWriter(commands.write, _raise_failure, batches_streams=True)

    def write(self, keys: Iterable[RestorableKey]) -> None:
        """Writes those of `keys` that have not expired. Raises: `CliError` for a refused key; `RaftCacheError`."""
        for saved in keys:
            if saved.expire_at_ms is not None and self._clock.has_passed(saved.expire_at_ms):
                self.expired += 1
                continue
            if isinstance(saved.content, bytes):
                self._values.write(saved.key, saved.content, ttl=_ttl_of(saved), sliding=bool(saved.sliding_ms))
            else:
                for part in saved.content:
                    self._progress.pause(0)  # This notices Ctrl-C.
                    self._collections.write(part, KeyTtl(at_ms=saved.expire_at_ms))
            self.written += 1
        self._values.flush()
        self._collections.flush()


def _ttl_of(saved: RestorableKey) -> float | datetime | None:
    """Returns the `ttl` argument of the put that restores a key: its sliding TTL in seconds, its expiry, or None."""
    if saved.sliding_ms:
        return saved.sliding_ms / 1000
    return None if saved.expire_at_ms is None else datetime.fromtimestamp(saved.expire_at_ms / 1000, UTC)


def _raise_failure(key: bytes, error: RaftCacheError) -> NoReturn:
    """Ends an attempt after a failed write. Raises: `error` if it is one of `OUTAGE_ERRORS`, else `CliError`."""
    if isinstance(error, OUTAGE_ERRORS):
        raise error
    refusal = to_cli_error(error)
    message = f"the namespace is not restored, because the key {printable(key[:80])} was refused: {error.message}"
    raise CliError(message, code=refusal.code, hint=refusal.hint) from error
