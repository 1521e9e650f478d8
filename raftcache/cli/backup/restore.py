"""Verifies a backup, and restores it into a new cluster.

Rules of this file:
- The whole backup is verified before anything is sent to the cluster.
- The users go first, with the call that begins the restore. `raftcache.auth.restore` has the rules.
- The largest record goes before all others, so that a cluster whose limits are too low refuses the restore at once.
- Namespaces get their limits last. A shard's share of a quota follows its usage, so the shard would evict keys while it
  is filled.
- A namespace keeps its kind, and a pinned one its slot, under which its fencing tokens and pages are stored.
- All pages of collections are restored. Those of a key that is left out are listed as garbage, so nothing is kept in
  memory to match pages with their keys.
- Leases, locks and leased keys end with the old cluster. Fencing tokens are restored, so a token that was refused stays
  refused.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from raftcache.admin.v1 import admin_pb2
from raftcache.auth.table import AuthTable
from raftcache.catalog.settings import DEFAULTS
from raftcache.cli.toolkit.admin_client import AdminClient
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.failures import TOO_LARGE, TOO_LARGE_HINT
from raftcache.cli.toolkit.options import Target
from raftcache.cli.toolkit.output import note
from raftcache.cli.toolkit.progress import TransferProgress
from raftcache.config.quantities import parse_size
from raftcache.errors import PermissionDenied, Unauthenticated, ValueTooLarge
from raftcache.feature_level import FIRST_RELEASES, LARGE_BITMAPS
from raftcache.statemachine.model.collection_records import (
    GARBAGE,
    PAGES,
    garbage_of_root,
    last_page_number_of,
    shift_field_times,
)
from raftcache.statemachine.model.layout import decode_record, namespace_of
from raftcache.statemachine.model.lease_records import FENCES
from raftcache.statemachine.model.slots import SLOT_COUNT, is_pinned, pinned_slot, slot_in
from raftcache.statemachine.tables.namespaces import UNLIMITED, Eviction, Namespace
from raftcache.storage.backup.archive import BackupArchive
from raftcache.storage.backup.manifest import BackupManifest, SavedShard
from raftcache.storage.backup.stream import BLOCK_BYTES, BackupShardHeader, Columns

THREADS = 4
"""The number of shards that are processed at once, so that decoding overlaps with waiting for the store and the
cluster.
"""
REQUEST_KEYS_MAX = 1_000
"""The maximum number of keys in one restore request, the same as in a client's largest batch."""
RENAMED_SETTINGS = {"ops.moves-max": "jobs.moves-max", "ops.bytes-per-second": "jobs.bytes-per-second"}
"""Maps the old names of cluster settings, as backups of release 0.3.0 hold them, to their current names."""

BlockCallback = Callable[[BackupManifest, BackupShardHeader, Columns], None]
"""Receives each block of a backup's records, with the manifest and the shard's header. Several threads call it."""


def verify_backup(archive: BackupArchive, on_block: BlockCallback | None = None) -> BackupManifest:
    """Reads a whole backup, checks its slots, checksums and hashes, and returns its manifest.

    Raises: `Corruption`, `UnsupportedVersion`, `ArchiveError`; `CliError` if the backup is unfinished.
    """
    manifest = complete_manifest(archive)
    verify_files(archive, manifest, on_block)
    return manifest


def verify_files(
    archive: BackupArchive,
    manifest: BackupManifest,
    on_block: BlockCallback | None = None,
    *,
    bytes_per_second: int = 0,
) -> None:
    """Checks the checksums and hashes of the files that `manifest` names. A rate of 0 means no limit.

    Raises: `Corruption`, `ArchiveError`.
    """
    archive.read_auth(manifest)
    progress = TransferProgress(f"verifying {archive.name}", manifest.records, bytes_per_second=bytes_per_second)

    def verify(shard: SavedShard) -> None:
        for keys, records in archive.read_shard(shard):
            if on_block is not None:
                on_block(manifest, shard.head, (keys, records))
            progress.advance(records=len(keys), size=sum(map(len, keys + records)))

    progress.run([partial(verify, shard) for shard in manifest.shards.values()], threads=THREADS)


def complete_manifest(archive: BackupArchive) -> BackupManifest:
    """Returns the manifest of a backup that can be restored, and warns on standard error if the backup lacks keys.

    Raises: `Corruption`, `UnsupportedVersion`, `ArchiveError`; `CliError` if the backup is unfinished.
    """
    manifest = archive.manifest()
    if not manifest.complete:
        hint = f"`raftcache backup save {archive.location} {archive.name} --resume` finishes it"
        raise CliError(f"{archive.url} is unfinished", code=ExitCode.PRECONDITION, hint=hint)
    manifest.check_slots(path=archive.url)
    if manifest.missing_slots:
        note(f"{archive.name} lacks the keys of {manifest.missing_slots} of the {SLOT_COUNT} slots")
    if renamed := sorted({name for names in manifest.copied_before_rename().values() for name in names}):
        note(
            f"{archive.name} was made while {', '.join(renamed)} got these names, and may lack some of their keys. "
            "After `namespace convert NAME`, all keys are in NAME.old"
        )
    return manifest


def restore_backup(
    archive: BackupArchive, target: Target, *, with_users: bool = True, bytes_per_second: int = 0
) -> tuple[int, admin_pb2.BeginRestoreResponse]:
    """Verifies a backup and writes its users, keys, namespaces and settings into the empty cluster `target`. Returns
    `(cluster id, response)`. The response has the cluster's first revision, and says whether access control is on.

    If `with_users` is False, no user, role or token is restored, but access control is still switched on if the backup
    has it on. `bytes_per_second` limits the rate; 0 means no limit.

    Raises: `CliError`, `RaftCacheError`, `ArchiveError`.
    """
    with AdminClient(target) as admin, _explain_refusals():
        status = admin.cluster()
        cluster, largest = status.cluster, _LargestRecord()
        _require_feature_level(archive, status.feature_level)
        _warn_of_few_shards(archive.manifest(), sum(bool(shard.ranges) for shard in status.shards))
        manifest = verify_backup(archive, largest.consider)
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
        begun = admin.call_with_retries(begin)
        for message in begun.notes:
            note(message)
        if auth.enabled and auth.users:
            note(
                "users, passwords and tokens come back as they were in the backup: revoke again what was revoked since"
            )
        progress = TransferProgress(f"restoring {archive.name}", manifest.records, bytes_per_second=bytes_per_second)

        def load(shard: SavedShard) -> None:
            with AdminClient(target, cluster) as own:
                for keys, records in archive.read_shard(shard):
                    for request in restore_requests(manifest, shard.head, (keys, records)):
                        own.call_with_retries(request)
                    progress.advance(records=len(keys), size=sum(map(len, keys + records)))

        if begun.loaded:
            note("an earlier run has written all keys; none is written again")
        else:
            _create_namespaces(admin, manifest)
            with largest.explaining_limits():
                if largest.request is not None:
                    admin.call_with_retries(largest.request)
                progress.run([partial(load, shard) for shard in manifest.shards.values()], threads=THREADS)
            _restore_settings(admin, manifest)
        admin.call_with_retries(admin_pb2.FinishRestoreRequest(backup=manifest.id))
    return cluster, begun


def _require_feature_level(archive: BackupArchive, level: int) -> None:
    """Raises `CliError` if a cluster with this feature level cannot hold the backup's keys."""
    if level < LARGE_BITMAPS and archive.manifest().has_large_bitmap:
        raise CliError(
            f"{archive.name} has a bitmap of more than 16 MiB, which needs feature level {LARGE_BITMAPS}, "
            f"but the cluster has level {level}",
            code=ExitCode.PRECONDITION,
            hint=f"start release {FIRST_RELEASES[LARGE_BITMAPS]} or later on all nodes, and run `raftcache cluster upgrade`",
        )


def _warn_of_few_shards(manifest: BackupManifest, shards: int) -> None:
    """Warns if the restored shards would exceed `split.size`, because none is split before the restore has ended."""
    limit = parse_size(manifest.settings.get("split.size", f"{DEFAULTS.split_size_bytes}B"))
    if len(manifest.shards) > shards and sum(part.plain_bytes for part in manifest.parts) > shards * limit:
        note(
            "this cluster has too few shards for the backup, and splitting them later takes time and disk space; "
            f"`raftcache init --for-restore --shards {len(manifest.shards)}` makes one that has enough"
        )


class _LargestRecord:
    """Finds the largest record that a restore of a backup will write."""

    def __init__(self) -> None:
        self.request: admin_pb2.RestoreKeysRequest | None = None
        """A request that writes only the largest record found so far. The restore sends it first, to fail early if the
        cluster's size limit is too low.
        """
        self._record_bytes = 0
        self._lock = threading.Lock()

    def consider(self, manifest: BackupManifest, head: BackupShardHeader, columns: Columns) -> None:
        """Looks for a larger record in one block of a backup. It may be called from several threads."""
        with self._lock:
            for key, record in zip(*columns, strict=True):
                if len(record) > self._record_bytes:
                    for request in restore_requests(manifest, head, ([key], [record])):
                        self.request, self._record_bytes = request, len(record)

    @contextmanager
    def explaining_limits(self) -> Iterator[None]:
        """Turns the errors for a value that is too large into a `CliError` that names its size."""
        try:
            yield
        except TOO_LARGE as error:
            assert self.request is not None, "a record was sent"
            # A smaller record may have a slightly larger value, which the node then reports.
            refused = int(error.metadata.get("actual", 0)) if isinstance(error, ValueTooLarge) else 0
            size = max(len(self.request.keys[0].value), refused)
            raise CliError(
                f"the backup has a value of {size} bytes, more than this cluster's limits.value_bytes_max allows",
                code=ExitCode.USAGE,
                hint=f"{TOO_LARGE_HINT}\nthe cluster refuses clients until the restore is complete",
            ) from error


@contextmanager
def _explain_refusals() -> Iterator[None]:
    """Turns a refusal of the operator's credentials into a `CliError` that says which credentials a restore needs."""
    try:
        yield
    except (Unauthenticated, PermissionDenied) as error:
        hint = (
            "A restore needs the role admin, and puts the backup's users in force before it writes a key. Run it again\n"
            "as an administrator of this cluster or of the backup, or on a node's machine with that node as the only\n"
            "endpoint and `--token-file DATA_DIR/admin.token`. A restore that has begun continues."
        )
        raise CliError(error.message, code=ExitCode.PERMISSION, hint=hint) from error


def restore_requests(
    manifest: BackupManifest, head: BackupShardHeader, columns: Columns
) -> Iterator[admin_pb2.RestoreKeysRequest]:
    """Yields the requests that restore one block of a backup, grouped by namespace.

    A record larger than `BLOCK_BYTES` gets a request of its own, because a single page of a collection may reach the
    node's size limit.
    """
    names = {namespace.number: namespace.name for namespace in manifest.namespaces}
    groups: dict[int, list[admin_pb2.SavedKey]] = {}
    for number, saved in _records_to_restore(names, head, columns):
        groups.setdefault(number, []).append(saved)
    for number, group in groups.items():
        for keys in _batch_keys(group):
            yield admin_pb2.RestoreKeysRequest(
                backup=manifest.id,
                namespace=names.get(number, ""),
                keys=keys,
                fences=number == FENCES,
                pages=number == PAGES,
                garbage=number == GARBAGE,
            )


def _records_to_restore(
    names: dict[int, str], head: BackupShardHeader, columns: Columns
) -> Iterator[tuple[int, admin_pb2.SavedKey]]:
    """Yields `(namespace number in the backup, record)` for each record to restore from one block. `names` maps those
    numbers to the namespaces' names.

    Expired keys are included: the new cluster drops them by its own clocks.
    """
    for record_key, record in zip(*columns, strict=True):
        number, entry = namespace_of(record_key), decode_record(record_key, record)
        slot = slot_in(number, entry.key)
        if not head.owns(slot):
            continue
        if (number in names or number in (FENCES, PAGES, GARBAGE)) and not entry.lease:
            value = shift_field_times(entry.root, head.day_offset_ms) or entry.value
            saved = admin_pb2.SavedKey(key=entry.key, value=value, version=entry.version, is_root=bool(entry.root))
            if entry.expiry_ms:
                saved.expire_at_ms, saved.sliding_ttl_ms = head.wall_clock_expiry(entry.expiry_ms), entry.sliding_ms
            yield number, saved
        elif entry.root and last_page_number_of(entry.root):
            key, ranges = garbage_of_root(slot, entry.root)
            yield GARBAGE, admin_pb2.SavedKey(key=key, value=ranges, version=1)


def _batch_keys(keys: list[admin_pb2.SavedKey]) -> Iterator[list[admin_pb2.SavedKey]]:
    """Splits `keys` into lists of at most `REQUEST_KEYS_MAX` keys and `BLOCK_BYTES` bytes, or of a single key."""
    part: list[admin_pb2.SavedKey] = []
    size = 0
    for saved in keys:
        size += saved.ByteSize()
        if part and (len(part) == REQUEST_KEYS_MAX or size > BLOCK_BYTES):
            yield part
            part, size = [], saved.ByteSize()
        part.append(saved)
    yield part


def _create_namespaces(admin: AdminClient, manifest: BackupManifest) -> None:
    """Makes sure that every namespace of the backup exists and has no limits.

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


def _restore_settings(admin: AdminClient, manifest: BackupManifest) -> None:
    """Applies the backup's namespace limits and cluster settings to the new cluster."""
    for namespace in manifest.namespaces:
        change_namespace(admin, namespace.name, saved_settings(namespace))
        if namespace.eviction is not Eviction.NONE and not namespace.is_limited():
            note(f"{namespace.name} has an eviction policy and no limit, so it evicts when a node runs short of space")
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
