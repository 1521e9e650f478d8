"""Restores namespaces of a backup into a cluster that is in use, in place or under another name.

    fill NAME.restoring-ID ──► give it its limits ──► in one step: it becomes NAME, and NAME becomes NAME.replaced-ID

Rules of this file:
- The saved records get new revisions, and nothing else in the cluster changes.
- The name moves last, after the checksums of all that was read have matched. So clients see all restored keys or none.
- No key is deleted. The replaced namespace is dropped only if it is empty.
- An existing namespace keeps its kind and settings, because its clients may depend on them.
- The ID follows from the backup and the saved namespace. So a run finds the temporary namespace of an interrupted one
  and continues it, and runs with different keys never share one.
"""

import secrets
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from hashlib import sha256
from itertools import filterfalse

from raftcache.admin.v1 import admin_pb2
from raftcache.backup import restore_space
from raftcache.backup.loader import LoadedKeys, RecordLoader, check_may_load
from raftcache.backup.restore import change_namespace, complete_manifest, records_of, saved_settings
from raftcache.backup.restore_space import RestoreDestination, require_room, saved_bytes
from raftcache.catalog.namespaces import check_name
from raftcache.errors import (
    NamespaceNotFound,
    OutcomeUnknown,
    PermissionDenied,
    RaftCacheError,
    StorageFull,
    Unavailable,
)
from raftcache.model.ids import REPLACED_MARK, RESTORING_MARK, base_name, is_temporary
from raftcache.statemachine.model.slots import is_pinned, pinned_slot
from raftcache.statemachine.tables.namespaces import Namespace
from raftcache.storage.backup.archive import BackupArchive
from raftcache.toolkit import losses
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import first_key
from raftcache.toolkit.exits import CliError, EndpointsFailed, ExitCode
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import as_document, plural
from raftcache.toolkit.reporter import Reporter
from raftcache.toolkit.temporary_namespace import (
    create_temporary_namespace,
    describe_filled,
    drop_temporary_namespace,
    report_leftovers,
)

COUNT_POLLS_MAX = 10
"""How often the loaded keys are counted before a wrong count is believed. The statistics lag after a failover."""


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


def identify_cluster(target: Target) -> int:
    """Returns the id of the cluster `target`, or 0 if the user may not read it. Raises: `CliError`, `RaftCacheError`."""
    with AdminClient(target) as admin, suppress(PermissionDenied):
        return admin.cluster().cluster
    return 0


class NamespaceRestorer:
    """Restores namespaces of `archive` into the cluster `target`. It asks before it replaces keys.

    `bytes_per_second` limits the rate at which keys are restored; 0 means no limit.
    Its methods raise `CliError`, `RaftCacheError` and `OSError`.
    """

    def __init__(
        self, archive: BackupArchive, target: Target, reporter: Reporter, *, bytes_per_second: int = 0
    ) -> None:
        self.manifest = complete_manifest(archive, reporter)
        self._archive = archive
        self._target = target
        self._reporter = reporter
        self._bytes_per_second = bytes_per_second
        self._confirmed: set[str] = set()
        self._cluster = 0
        """The id of the cluster, which `plan` finds out."""
        self._planned: list[str] = []
        """The saved names of the namespaces that `plan` has selected, in the order in which they are restored."""

    def plan(self, patterns: Sequence[str], into: str | None, *, check_space: bool) -> dict[str, Namespace]:
        """Returns the saved namespaces that `patterns` select, by the names that they will get, once the user agrees."""
        planned = self._select(patterns, into)
        self._planned = [each.name for each in planned.values()]
        with AdminClient(self._target) as admin:
            cluster = check_may_load(admin, "a restore")
            self._cluster, existing = cluster.cluster, _existing(admin)
            if check_space:
                destinations = [self._destination(each, name, existing) for name, each in planned.items()]
                require_room(admin, cluster, destinations, self._reporter)
        self._report_plan(planned, patterns, existing)
        self._confirm([existing[name] for name in planned if name in existing])
        return planned

    def _select(self, patterns: Sequence[str], into: str | None) -> dict[str, Namespace]:
        """Returns the saved namespaces with keys that `patterns` match, by the names that they will get."""
        counts = self.manifest.key_counts()
        with_keys = [each for each in self.manifest.namespaces if counts is None or counts[each.name]]
        for pattern in patterns:
            if not any(matches([pattern], each.name) for each in with_keys):
                message = f"{self._archive.url} has no keys in a namespace {pattern}; nothing was changed"
                others = ", ".join(each.name for each in with_keys) or "no keys at all"
                hint = (
                    f"the backup contains {others}; `raftcache backup list {self._archive.location}` shows "
                    "the other backups"
                )
                raise CliError(message, code=ExitCode.NOT_FOUND, hint=hint)
        wanted = [each for each in with_keys if matches(patterns, each.name)]
        if into is not None:
            check_name(into)
            if len(wanted) > 1:
                raise CliError(
                    f"--into requires exactly one namespace, but {len(wanted)} are selected", code=ExitCode.USAGE
                )
        return {into or each.name: each for each in wanted}

    def _report_plan(
        self, planned: dict[str, Namespace], patterns: Sequence[str], existing: dict[str, admin_pb2.Namespace]
    ) -> None:
        """Tells the user what is skipped, how many keys are restored, and which saved settings are not."""
        counts = self.manifest.key_counts()
        named = {name for name in (*existing, *(counts or ())) if any(fnmatchcase(name, each) for each in patterns)}
        if skipped := sorted(filterfalse(is_temporary, named - {each.name for each in planned.values()})):
            self._reporter.note(
                f"skipping {', '.join(skipped)}: no keys in the backup, or left over from a restore or a conversion"
            )
        for name, saved in planned.items():
            if counts is not None:
                self._reporter.note(f"the backup has {plural(counts[saved.name], 'key')} for {name}")
            if name in existing and (settings := saved_settings(saved)) != existing[name].settings:
                kind = "pinned" if is_pinned(saved.number) else "sharded"
                fields = as_document(settings, kind=kind, eviction=saved.eviction.name.lower().replace("_", "-"))
                described = ", ".join(f"{field} {value}" for field, value in fields.items() if value)
                self._reporter.note(f"{name} keeps its current settings; the backup has {described}")

    def _destination(self, saved: Namespace, name: str, existing: dict[str, admin_pb2.Namespace]) -> RestoreDestination:
        """Places a pinned namespace where its lost keys were, because only that shard can reuse their space."""
        slot: int | None
        if name in existing:
            pinned, slot = existing[name].HasField("pinned_slot"), existing[name].pinned_slot
        else:
            pinned = is_pinned(saved.number)
            slot = pinned_slot(saved.number) if name == saved.name else None
        size = saved_bytes(self.manifest, saved)
        if (begun := existing.get(self._temporary_name(saved, name, pinned=pinned))) is not None:
            size, slot = max(0, size - begun.used_bytes), begun.pinned_slot
        return RestoreDestination(size, pinned, slot if pinned else None)

    def _temporary_name(self, saved: Namespace, name: str, *, pinned: bool) -> str:
        identity = f"{self._cluster} {self.manifest.id} {saved.number} {pinned}"
        return name + RESTORING_MARK + sha256(identity.encode()).hexdigest()[:8]

    def restore(self, saved: Namespace, name: str) -> RestoredNamespace:
        """Gives the namespace `name` the keys of `saved`, and no others. Call `plan` first."""
        with AdminClient(self._target, self._cluster) as admin:
            existing = _existing(admin)
            settings = existing[name].settings if name in existing else saved_settings(saved)
            temporary = self._open_temporary(admin, saved, name, existing)
            try:
                loaded = self._load(saved, temporary)
                filled = _check_filled(admin, temporary.name, loaded)
                filled.number = temporary.number  # If it was created anew meanwhile, it must not get the name.
                restored = RestoredNamespace(name, filled.keys, expired=loaded.total - filled.keys)
                if restored.keys:
                    restored.replaced_namespace = self._put_in_place(admin, settings, name, filled)
                    return restored
            except (CliError, RaftCacheError, OSError, KeyboardInterrupt) as error:
                if _is_interruption(error):
                    self._report_interruption(saved, temporary.name)
                else:
                    drop_temporary_namespace(admin, temporary.name, self._reporter)
                raise
            drop_temporary_namespace(admin, temporary.name, self._reporter)
            return restored

    def _report_interruption(self, saved: Namespace, temporary: str) -> None:
        """Tells the user how to continue at `saved`. Repeating the command may not do that: it could select a newer
        backup, and would replace what clients have written to the finished namespaces.
        """
        left = " ".join(f"--namespace {name}" for name in self._planned[self._planned.index(saved.name) :])
        self._reporter.note(
            f"to continue this restore, specify the backup {self._archive.name} after the location, with only {left}"
        )
        self._reporter.note(f"to abandon the restore: raftcache namespace drop {temporary} --yes")

    def _open_temporary(
        self, admin: AdminClient, saved: Namespace, name: str, existing: dict[str, admin_pb2.Namespace]
    ) -> admin_pb2.Namespace:
        """Returns the temporary namespace of an interrupted run, or else a new one."""
        _, pinned, slot = self._destination(saved, name, existing)
        temporary = self._temporary_name(saved, name, pinned=pinned)
        report_leftovers([each for each in existing if each != temporary], RESTORING_MARK, self._reporter)
        if (begun := existing.get(temporary)) is not None:
            if begun.settings.eviction == admin_pb2.EVICTION_NONE:
                self._reporter.note(
                    f"continuing an interrupted restore, which has loaded {plural(begun.keys, 'key')} into {temporary}"
                )
                return begun
            # It has got its limits already, and may have evicted keys.
            admin.call_with_retries(admin_pb2.DropNamespaceRequest(name=temporary))
        return create_temporary_namespace(admin, temporary, pinned=pinned, slot=slot)

    def _load(self, saved: Namespace, temporary: admin_pb2.Namespace) -> LoadedKeys:
        """Fills `temporary` with the keys of `saved`, and returns how many the backup has."""
        loader = RecordLoader(
            target=self._target,
            cluster=self._cluster,
            backup=self.manifest.id,
            numbers={saved.number: temporary.number},
            temporary_name=temporary.name,
            resumes=temporary.keys > 0,
        )
        shards = [records_of(self._archive, shard) for shard in self.manifest.shards_of(saved)]
        return loader.load(shards, f"restoring {saved.name}", self._reporter, bytes_per_second=self._bytes_per_second)

    def _put_in_place(
        self, admin: AdminClient, settings: admin_pb2.NamespaceSettings, name: str, filled: admin_pb2.Namespace
    ) -> str | None:
        """Gives `name` to the namespace `filled`, and returns `RestoredNamespace.replaced_namespace`."""
        if 0 < settings.bytes_max < filled.used_bytes or 0 < settings.keys_max < filled.keys:
            self._reporter.note(
                f"the restored keys exceed the limit of {name}, so it {losses.over_limit_outcome(settings)}"
            )
        # Dividing a quota among the shards takes time, and clients would wait for that if it came with the name.
        change_namespace(admin, filled.name, settings)
        # Clients may have created or filled the namespace meanwhile.
        present = [each for each in _existing(admin).values() if each.name == name]
        self._confirm(present)
        old_name = name + REPLACED_MARK + secrets.token_hex(4)
        # The effect of a write that is retried across this step stays behind, so the restored keys get it at most once.
        request = admin_pb2.ReplaceNamespaceRequest(
            name=name, replacement=filled.name, replacement_number=filled.number, old_name=old_name, ignore_retries=True
        )
        admin.call_with_retries(request)
        try:
            if first_key(self._target, old_name) is not None:
                return old_name
            admin.call_with_retries(admin_pb2.DropNamespaceRequest(name=old_name))
        except (CliError, RaftCacheError) as error:
            # The restore has succeeded all the same.
            return None if isinstance(error, NamespaceNotFound) and not present else old_name
        return None

    def _confirm(self, namespaces: list[admin_pb2.Namespace]) -> None:
        """Asks once for each of these namespaces that has keys."""
        asked = [each for each in namespaces if each.name not in self._confirmed and losses.may_hold_keys(each)]
        self._reporter.confirm("\n".join(map(losses.of_replacement, asked)))
        self._confirmed.update(each.name for each in asked)


def _check_filled(admin: AdminClient, name: str, loaded: LoadedKeys) -> admin_pb2.Namespace:
    """Returns the temporary namespace `name`, once its number of keys agrees with `loaded`. Keys that may have expired
    need not be there. Raises: `CliError` if the numbers keep differing.
    """
    for _ in range(COUNT_POLLS_MAX):
        filled = describe_filled(admin, name)
        if loaded.lasting <= filled.keys <= loaded.total:
            return filled
        time.sleep(restore_space.POLL_SECONDS)
    message = (
        f"{name} has {filled.keys} keys instead of {loaded.total}, so a client has changed it; nothing was restored"
    )
    raise CliError(message, code=ExitCode.PRECONDITION, hint="run the restore again")


def _is_interruption(error: BaseException) -> bool:
    """Returns whether a restore that has ended with `error` keeps its keys for the next run. One that has filled a disk
    does not, because clients need that space.
    """
    if isinstance(error, EndpointsFailed) and any(isinstance(cause, StorageFull) for cause in error.causes):
        return False
    if isinstance(error, CliError):
        return error.code is ExitCode.UNAVAILABLE
    return isinstance(error, (KeyboardInterrupt, OSError, OutcomeUnknown, Unavailable))


def _existing(admin: AdminClient) -> dict[str, admin_pb2.Namespace]:
    return {each.name: each for each in admin.with_retries(lambda: admin.namespaces(""))}
