"""Reads the cluster metadata out of a rebuilt state of the catalog, in which any record may be missing."""

from raftcache.catalog.metadata import METADATA_KEY, ClusterMetadata
from raftcache.catalog.patch import apply_patch
from raftcache.config.settings import LimitsSection
from raftcache.errors import Corruption
from raftcache.shard.reconcile.document_store import DocumentStore
from raftcache.shard.reconcile.replicated_document import unpack_document
from raftcache.statemachine.machine import StateMachine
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
