"""Sends keys to a cluster that is being restored, without a backup."""

from raftcache.node.admin.backup import BackupAdmin
from raftcache.statemachine.loading import LoadBatch
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, DEFAULT_NAMESPACE, data_prefix
from raftcache.statemachine.operations.internal.restore import Restore, SavedKey
from tests.framework.statemachine.shard import Shard


async def load_keys(backups: BackupAdmin, backup: int, *keys: SavedKey) -> None:
    """Loads `keys` into the default namespace, as the restore of the backup with this id would."""
    saved = Shard()  # Its clocks stand at 0, so its records expire by the time of day.
    saved.one(Restore(1, list(keys)))
    stored = dict(saved.machine.table.records.scan(data_prefix(DEFAULT_NAMESPACE), data_prefix(DEFAULT_NAMESPACE + 1)))
    batch = LoadBatch([key[DATA_PREFIX_BYTES:] for key in stored], list(stored.values()), [], 0)
    await backups.load(await backups.load_planner(DEFAULT_NAMESPACE, backup), batch)
