"""Verifies a backup, and restores it into a new cluster.

Rules of this file:
- The whole backup is verified before anything is sent to the cluster.
- The users go first, with the call that begins the restore. `raftcache.auth.restore` has the rules.
- Namespaces get their limits last. A shard's share of a quota follows its usage, so the shard would evict keys while it
  is filled.
- A namespace keeps its kind, and a pinned one its slot, under which its fencing tokens are stored.
- Leases, locks and leased keys end with the old cluster. Fencing tokens are restored, so a token that was refused stays
  refused.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from raftcache.admin.v1 import admin_pb2
from raftcache.auth.table import AuthTable
from raftcache.backup.loader import THREADS, RecordLoader, ShardRecords, require_loading_nodes
from raftcache.backup.restore_space import RestoreDestination, require_room
from raftcache.catalog.settings import DEFAULTS
from raftcache.config.quantities import parse_size
from raftcache.errors import PermissionDenied, RaftCacheError, Unauthenticated
from raftcache.formats.feature_level import EXACT_EXPIRIES
from raftcache.statemachine.model.lease_records import FENCES
from raftcache.statemachine.model.slots import SLOT_COUNT, is_pinned, pinned_slot
from raftcache.statemachine.tables.namespaces import UNLIMITED, Eviction, Namespace
from raftcache.storage.backup.archive import BackupArchive
from raftcache.storage.backup.manifest import BackupManifest, SavedShard
from raftcache.toolkit.admin_client import AdminClient, without_unknown_credentials
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Target
from raftcache.toolkit.reporter import Reporter

RENAMED_SETTINGS = {"ops.moves-max": "jobs.moves-max", "ops.bytes-per-second": "jobs.bytes-per-second"}
"""Maps the old names of cluster settings, as backups of release 0.3.0 hold them, to their current names."""


def verify_backup(archive: BackupArchive, reporter: Reporter) -> BackupManifest:
    """Reads a whole backup, checks its slots, checksums and hashes, and returns its manifest.

    Raises: `Corruption`, `UnsupportedVersion`, `ArchiveError`; `CliError` if the backup is unfinished.
    """
    manifest = complete_manifest(archive, reporter)
    verify_files(archive, manifest, reporter)
    return manifest


def verify_files(
    archive: BackupArchive, manifest: BackupManifest, reporter: Reporter, *, bytes_per_second: int = 0
) -> None:
    """Checks the checksums and hashes of the files that `manifest` names. A rate of 0 means no limit.

    Raises: `Corruption`, `ArchiveError`.
    """
    archive.read_auth(manifest)
    progress = reporter.progress(f"verifying {archive.name}", manifest.records, bytes_per_second=bytes_per_second)

    def verify(shard: SavedShard) -> None:
        for keys, records in archive.read_shard(shard):
            progress.advance(records=len(keys), size=sum(map(len, keys + records)))

    progress.run([partial(verify, shard) for shard in manifest.shards.values()], threads=THREADS)


def complete_manifest(archive: BackupArchive, reporter: Reporter) -> BackupManifest:
    """Returns the manifest of a backup that can be restored, and warns if the backup lacks keys.

    Raises: `Corruption`, `UnsupportedVersion`, `ArchiveError`; `CliError` if the backup is unfinished.
    """
    manifest = archive.manifest()
    if not manifest.complete:
        hint = f"`raftcache backup save {archive.location} {archive.name} --resume` finishes it"
        raise CliError(f"{archive.url} is unfinished", code=ExitCode.PRECONDITION, hint=hint)
    manifest.check_slots(path=archive.url)
    if manifest.missing_slots:
        reporter.note(f"{archive.name} is missing the keys of {manifest.missing_slots} of the {SLOT_COUNT} slots")
    if renamed := sorted({name for names in manifest.copied_before_rename().values() for name in names}):
        reporter.note(
            f"{archive.name} was saved while {', '.join(renamed)} were being renamed, "
            "and may be missing some of their keys. "
            "After `namespace convert NAME`, all keys are in NAME.old"
        )
    return manifest


def require_keys(archive: BackupArchive) -> None:
    """Raises `CliError` if a complete backup has no keys, because it was probably saved after they were lost."""
    manifest = archive.manifest()
    if manifest.complete and not manifest.key_count:
        hint = (
            f"`raftcache backup list {archive.location}` shows the other backups; "
            "use --allow-empty to restore the users and settings of this one"
        )
        raise CliError(f"{archive.url} has no keys; nothing was changed", code=ExitCode.NOT_FOUND, hint=hint)


def restore_backup(
    archive: BackupArchive,
    target: Target,
    reporter: Reporter,
    *,
    with_users: bool = True,
    check_space: bool = True,
    bytes_per_second: int = 0,
) -> tuple[int, admin_pb2.BeginRestoreResponse]:
    """Verifies a backup and writes its users, keys, namespaces and settings into the empty cluster `target`. Returns
    `(cluster id, response)`. The response has the cluster's first revision, and says whether access control is on.

    If `with_users` is False, no user, role or token is restored, but access control is still switched on if the backup
    has it on. `check_space` makes it stop early if the keys seem too large for the disks. `bytes_per_second`
    limits the rate; 0 means no limit.

    Raises: `CliError`, `RaftCacheError`, `ArchiveError`.
    """
    # The credentials may be those of an administrator in the backup, whom the cluster does not know yet.
    first = without_unknown_credentials(target)
    with AdminClient(first) as admin, _explain_refusals():
        status = admin.cluster()
        require_loading_nodes(status, "a restore")
        manifest = complete_manifest(archive, reporter)
        if manifest.has_exact_expiry and status.feature_level < EXACT_EXPIRIES:
            raise CliError(
                f"the backup needs feature level {EXACT_EXPIRIES}, but the cluster has level {status.feature_level}; nothing was changed",
                code=ExitCode.PRECONDITION,
                hint="finish the upgrade with `raftcache cluster upgrade`",
            )
        _warn_of_few_shards(manifest, sum(bool(shard.ranges) for shard in status.shards), reporter)
        loaded_bytes = {each.name: each.used_bytes for each in admin.with_retries(lambda: admin.namespaces(""))}
        if check_space:
            require_room(admin, status, _destinations(manifest, loaded_bytes), reporter)
        verify_files(archive, manifest, reporter)
        revision = max([shard.head.revision for shard in manifest.shards.values()], default=0)
        saved = archive.read_auth(manifest)
        auth = saved if with_users else AuthTable(enabled=saved.enabled)
        begin = admin_pb2.BeginRestoreRequest(
            backup=manifest.id,
            revision=revision,
            saved_ms=manifest.started_ms,
            auth_table=auth.encode(),
            libraries=manifest.libraries.encode(),
        )
        try:
            begun = admin.call_with_retries(begin)
        except Unauthenticated:
            if first is target:
                raise
            # An attempt whose response was lost has switched access control on.
            with AdminClient(target, status.cluster) as signed_in:
                begun = signed_in.call_with_retries(begin)
    target = target if begun.access_control else first
    with AdminClient(target, status.cluster) as admin, _explain_refusals():
        for message in begun.notes:
            reporter.note(message)
        if auth.enabled and auth.users:
            reporter.note(
                "users, passwords and tokens are restored as they were saved: "
                "revoke again any that were revoked since then"
            )
        if begun.loaded:
            reporter.note("an earlier run has already written all keys, so they are not written again")
        else:
            loader = RecordLoader(
                target=target,
                cluster=status.cluster,
                backup=manifest.id,
                numbers=_create_namespaces(admin, manifest) | {FENCES: FENCES},
                resumes=any(loaded_bytes.values()),
            )
            shards = [records_of(archive, shard) for shard in manifest.shards.values()]
            try:
                loader.load(shards, f"restoring {archive.name}", reporter, bytes_per_second=bytes_per_second)
            except (CliError, RaftCacheError, OSError, KeyboardInterrupt):
                reporter.note(
                    "the cluster rejects clients until the restore is complete; run the same command again to continue"
                )
                raise
            _restore_settings(admin, manifest, reporter)
        admin.call_with_retries(admin_pb2.FinishRestoreRequest(backup=manifest.id))
    return status.cluster, begun


def records_of(archive: BackupArchive, shard: SavedShard) -> ShardRecords:
    return ShardRecords(shard.head, partial(archive.read_shard, shard))


def _destinations(manifest: BackupManifest, loaded_bytes: dict[str, int]) -> list[RestoreDestination]:
    """Returns where the keys of a backup go, without the bytes that an earlier run has loaded into each namespace."""
    if manifest.key_counts() is None:
        size = sum(part.plain_bytes for part in manifest.parts) - sum(loaded_bytes.values())
        return [RestoreDestination(max(0, size), pinned=False, slot=None)]
    return [
        RestoreDestination(
            max(0, manifest.used_bytes(each) - loaded_bytes.get(each.name, 0)),
            is_pinned(each.number),
            pinned_slot(each.number),
        )
        for each in manifest.namespaces
    ]


def _warn_of_few_shards(manifest: BackupManifest, shards: int, reporter: Reporter) -> None:
    """Warns if the restored shards would exceed `split.size`, because none is split before the restore has ended."""
    limit = parse_size(manifest.settings.get("split.size", f"{DEFAULTS.split_size_bytes}B"))
    if len(manifest.shards) > shards and sum(part.plain_bytes for part in manifest.parts) > shards * limit:
        reporter.note(
            "this cluster has too few shards for the backup, and splitting them later takes time and disk space; "
            f"`raftcache init --for-restore --shards {len(manifest.shards)}` creates a cluster with enough shards"
        )


@contextmanager
def _explain_refusals() -> Iterator[None]:
    """Turns a refusal of the operator's credentials into a `CliError` that says which credentials a restore needs."""
    try:
        yield
    except (Unauthenticated, PermissionDenied) as error:
        hint = (
            "A restore needs the role admin, and activates the backup's users before it writes any key. Run it again\n"
            "as an administrator of this cluster or of the backup, or on a node's machine with that node as the only\n"
            "endpoint and `--token-file DATA_DIR/admin.token`. An interrupted restore then continues."
        )
        raise CliError(error.message, code=ExitCode.PERMISSION, hint=hint) from error


def _create_namespaces(admin: AdminClient, manifest: BackupManifest) -> dict[int, int]:
    """Makes sure that every namespace of the backup exists and has no limits. Returns their numbers in the cluster, by
    their numbers in the backup.

    An existing namespace with the wrong kind or slot is dropped and created again. That loses no keys, because no
    earlier run of the restore has written to it.
    """
    listed = admin.call_with_retries(admin_pb2.ListNamespacesRequest())
    slots = {each.name: each.pinned_slot if each.HasField("pinned_slot") else None for each in listed.namespaces}
    for namespace in manifest.namespaces:
        name, slot = namespace.name, pinned_slot(namespace.number) if is_pinned(namespace.number) else None
        if name in slots and slots[name] == slot:
            unlimited = admin_pb2.NamespaceSettings(
                bytes_max=0, keys_max=0, eviction=admin_pb2.EVICTION_NONE, default_ttl_ms=0
            )
            change_namespace(admin, name, unlimited)
            continue
        if name in slots:
            drop = admin_pb2.DropNamespaceRequest(name=name)
            admin.call_with_retries(drop)
        request = admin_pb2.CreateNamespaceRequest(name=name, pinned_slot=slot)
        request.settings.kind = saved_settings(namespace).kind
        admin.call_with_retries(request)
    numbers = {each.name: each.number for each in admin.call_with_retries(admin_pb2.ListNamespacesRequest()).namespaces}
    return {each.number: numbers[each.name] for each in manifest.namespaces}


def _restore_settings(admin: AdminClient, manifest: BackupManifest, reporter: Reporter) -> None:
    """Applies the backup's namespace limits and cluster settings to the new cluster."""
    for namespace in manifest.namespaces:
        change_namespace(admin, namespace.name, saved_settings(namespace))
        if namespace.eviction is not Eviction.NONE and not namespace.is_limited():
            reporter.note(
                f"{namespace.name} has an eviction policy and no limit, so it evicts keys when a node runs low on space"
            )
    for name, value in manifest.settings.items():
        request = admin_pb2.ChangeSettingRequest(name=RENAMED_SETTINGS.get(name, name), value=value)
        admin.call_with_retries(request)


def saved_settings(namespace: Namespace) -> admin_pb2.NamespaceSettings:
    """Returns the settings of a backup's namespace, as the admin service lists them."""
    return admin_pb2.NamespaceSettings(
        kind=admin_pb2.NAMESPACE_KIND_PINNED if is_pinned(namespace.number) else admin_pb2.NAMESPACE_KIND_SHARDED,
        bytes_max=None if namespace.bytes_max == UNLIMITED else namespace.bytes_max,
        keys_max=None if namespace.keys_max == UNLIMITED else namespace.keys_max,
        eviction=admin_pb2.Eviction.Value(f"EVICTION_{namespace.eviction.name}"),
        default_ttl_ms=namespace.default_ttl_ms or None,
    )


def change_namespace(admin: AdminClient, name: str, settings: admin_pb2.NamespaceSettings) -> None:
    """Applies `settings` to the namespace `name`, retrying while no node responds."""
    request = admin_pb2.ChangeNamespaceRequest(name=name, settings=settings)
    admin.call_with_retries(request)
