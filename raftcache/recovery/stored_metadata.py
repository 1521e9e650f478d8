"""Reads the cluster metadata out of a rebuilt state of the catalog, in which any record may be missing, and names
stored keys with it.
"""

from raftcache.catalog.metadata import METADATA_KEY, ClusterMetadata
from raftcache.catalog.patch import apply_patch
from raftcache.config.settings import LimitsSection
from raftcache.errors import Corruption
from raftcache.shard.reconcile.document_store import DocumentStore
from raftcache.shard.reconcile.replicated_document import unpack_document
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.collection_records import PAGE_NAMESPACES
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, TABLE_DATA, namespace_of
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import Get, GetResult, Scan, ScanResult


def newest_metadata(catalog: Records, known: ClusterMetadata) -> ClusterMetadata:
    """Returns the newest cluster metadata that can be rebuilt from the records of the `catalog` and from `known`.
    `known` is a version from elsewhere, such as the one that a node has saved. Raises: `Corruption`;
    `UnsupportedVersion`.
    """
    machine, store = StateMachine(catalog, LimitsSection()), DocumentStore(METADATA_KEY)

    def read(operation: Get | Scan) -> object:
        return machine.read(operation, SHARD_WIDE)

    versions = [known]
    if isinstance(head := read(store.read_head()), GetResult) and head.entry is not None and head.entry.value:
        versions.append(ClusterMetadata.decode(head.entry.value, head.entry.version))
    if isinstance(base := read(store.read_base()), GetResult) and base.entry is not None:
        versions.append(ClusterMetadata.decode(*unpack_document(base.entry.value)))
    metadata = max(versions, key=lambda each: each.epoch)
    while metadata.epoch:
        found = read(store.read_patches(after=metadata.epoch, until=metadata.epoch + 1))
        if not isinstance(found, ScanResult) or not found.entries:
            break
        try:
            metadata = apply_patch(metadata, found.entries[0].value, metadata.epoch + 1)
        except (ValueError, KeyError) as error:
            # `known` may come from a copy of a data directory that has run as a second cluster.
            raise Corruption(f"its changes do not match the metadata of epoch {metadata.epoch}") from error
    return metadata


def namespace_and_key(metadata: ClusterMetadata, key: bytes | None) -> tuple[str, bytes] | None:
    """Returns the namespace's name and the client's key for a stored key, or None for an internal record."""
    if key is None or not key.startswith(TABLE_DATA) or namespace_of(key) in PAGE_NAMESPACES:
        return None
    number, namespaces = namespace_of(key), metadata.namespaces.by_name.values()
    return next((each.name for each in namespaces if each.number == number), f"#{number}"), key[DATA_PREFIX_BYTES:]
