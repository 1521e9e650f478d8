"""Restores one namespace of a backup as a new namespace of a cluster that is in use.

    create NEW.restoring-<random> ──► write the keys ──► give it the saved limits ──► rename it to NEW

Rules of this file:
- The keys are written as a client writes them, so they get new revisions, and nothing else in the cluster changes.
- The new name appears last, after the checksums of all that was read have matched. So clients see all keys or none.
- Each attempt has a temporary namespace of its own, so two runs cannot mix their keys.
- A write to a collection cannot be repeated safely. So if a node fails during one, the restore starts again.
"""

import math
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime
from typing import NoReturn

from raftcache.admin.v1 import admin_pb2
from raftcache.catalog.namespaces import check_name
from raftcache.cli.backup.restore import change_namespace, complete_manifest, saved_limits
from raftcache.cli.backup.saved_keys import RestorableKey, read_namespace
from raftcache.cli.toolkit.admin_client import AdminClient
from raftcache.cli.toolkit.connect import open_client
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.failures import to_cli_error
from raftcache.cli.toolkit.options import Target
from raftcache.cli.toolkit.output import note, printable
from raftcache.cli.toolkit.progress import TransferProgress
from raftcache.cli.transfer.collection_writer import CollectionWriter, KeyTtl
from raftcache.cli.transfer.importer import ClusterClock
from raftcache.cli.transfer.namespace_commands import NamespaceCommands
from raftcache.cli.transfer.temporary_namespace import create_temporary_namespace, drop_temporary_namespace
from raftcache.cli.transfer.value_writer import ValueWriter
from raftcache.client.model.errors import AmbiguousResult, DeadlineExceeded
from raftcache.client.sync_client import Client
from raftcache.errors import OutcomeUnknown, RaftCacheError, Unavailable
from raftcache.statemachine.model.slots import is_pinned, pinned_slot
from raftcache.statemachine.tables.namespaces import Namespace
from raftcache.storage.backup.archive import BackupArchive

TEMPORARY_MARK = ".restoring-"
ATTEMPTS_MAX = 3
"""The most attempts to restore a namespace when outages interrupt it. Each attempt may write all keys."""
OUTAGE_ERRORS = (AmbiguousResult, DeadlineExceeded, OutcomeUnknown, Unavailable)
"""The errors of a write that come from an outage, and not from its key. The restore starts again after them."""


def restore_namespace(
    archive: BackupArchive, target: Target, *, name: str, into: str, bytes_per_second: int = 0
) -> tuple[int, int]:
    """Creates the namespace `into` in the cluster `target`, with the keys, the kind and the limits that the namespace
    `name` has in the backup. Returns the numbers of keys that were restored, and that were left out as expired.

    `bytes_per_second` limits the rate at which the backup is read; 0 means no limit.

    Raises: `CliError` if `name` is not in the backup or `into` exists; `RaftCacheError`; `OSError`.
    """
    check_name(into)
    manifest = complete_manifest(archive)
    saved = next((each for each in manifest.namespaces if each.name == name), None)
    if saved is None:
        hint = f"it has {', '.join(each.name for each in manifest.namespaces)}"
        raise CliError(f"{archive.url} has no namespace {name}", code=ExitCode.NOT_FOUND, hint=hint)
    shards = list(manifest.shards.values())
    if is_pinned(saved.number):
        shards = [shard for shard in shards if shard.head.owns(pinned_slot(saved.number))]
    records = sum(shard.head.records for shard in shards)

    def write_keys(admin: AdminClient, temporary: str) -> tuple[int, int]:
        progress = TransferProgress(f"restoring {name}", records, bytes_per_second=bytes_per_second)
        keys = (key for shard in shards for key in read_namespace(archive, shard, saved.number, progress))
        with open_client(replace(target, namespace=temporary)) as client:
            writer = _KeyWriter(client, NamespaceCommands(admin, temporary), progress)
            progress.run([lambda: writer.write(keys)], threads=1)
        return writer.written, writer.expired

    for attempt in range(1, ATTEMPTS_MAX + 1):
        with AdminClient(target) as admin, ExitStack() as cleanup:
            temporary = _begin_attempt(admin, saved, into)
            cleanup.callback(drop_temporary_namespace, admin, temporary)
            try:
                counts = write_keys(admin, temporary)
            except OUTAGE_ERRORS as error:
                note(f"attempt {attempt} of {ATTEMPTS_MAX} has failed: {error.message}")
                continue
            change_namespace(admin, temporary, saved_limits(saved))
            rename = admin_pb2.RenameNamespaceRequest(name=temporary, new_name=into)
            admin.call_with_retries(rename)
            cleanup.pop_all()
            return counts
    raise CliError("nothing is restored", code=ExitCode.UNAVAILABLE, hint="`raftcache status` shows what is wrong")


def _begin_attempt(admin: AdminClient, saved: Namespace, into: str) -> str:
    """Creates the temporary namespace that one restore attempt writes to, and returns its name. It has no limits, and
    is pinned if the backup's namespace `saved` is.

    Raises: `CliError` if the target namespace `into` exists.
    """
    existing = [each.name for each in admin.namespaces("")]
    if into in existing:
        hint = "give --into a name that is not in use; a restore never overwrites keys"
        raise CliError(f"namespace {into} exists; nothing was changed", code=ExitCode.PRECONDITION, hint=hint)
    return create_temporary_namespace(
        admin, into, mark=TEMPORARY_MARK, pinned=is_pinned(saved.number), existing=existing
    )


class _KeyWriter:
    """Writes keys of a backup into one namespace in batches, and counts those that it wrote and those that had expired."""

    def __init__(self, client: Client, commands: NamespaceCommands, progress: TransferProgress) -> None:
        self.written = self.expired = 0
        self._progress = progress
        self._clock = ClusterClock(client)
        self._values = ValueWriter(client, _raise_failure)
        self._collections = CollectionWriter(commands.write, _raise_failure)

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


def _ttl_of(saved: RestorableKey) -> float | datetime:
    """Returns the `ttl` argument of the put that restores a key: its sliding TTL in seconds, its expiry, or infinity."""
    if saved.sliding_ms:
        return saved.sliding_ms / 1000
    return math.inf if saved.expire_at_ms is None else datetime.fromtimestamp(saved.expire_at_ms / 1000, UTC)


def _raise_failure(key: bytes, error: RaftCacheError) -> NoReturn:
    """Ends an attempt after a failed write. Raises: `error` if it is one of `OUTAGE_ERRORS`, else `CliError`."""
    if isinstance(error, OUTAGE_ERRORS):
        raise error
    refusal = to_cli_error(error)
    message = f"nothing is restored, because the key {printable(key[:80])} was refused: {error.message}"
    raise CliError(message, code=refusal.code, hint=refusal.hint) from error
