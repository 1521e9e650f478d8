"""Shows what a restore of a backup would send to the cluster."""

from raftcache.backup.loader import load_requests
from raftcache.backup.restore import records_of
from raftcache.statemachine.model.layout import data_prefix, decode_record
from raftcache.statemachine.model.results import KeyEntry
from raftcache.storage.backup.archive import BackupArchive


def restored_keys(archive: BackupArchive, namespace: str = "default") -> list[KeyEntry]:
    """Returns the keys that a restore would load into the namespace with this name."""
    manifest = archive.manifest()
    numbers = {each.number: each.number for each in manifest.namespaces if each.name == namespace}
    return [
        decode_record(data_prefix(request.namespace_number) + key, record)
        for shard in manifest.shards.values()
        for request in load_requests(records_of(archive, shard), numbers)
        if not request.owners
        for key, record in zip(request.keys, request.records, strict=True)
    ]
