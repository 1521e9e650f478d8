"""Turns a batch of a backup's records into the commands that load them, one for each shard.

Every collection gets a new id, because its original may still exist in the cluster. The id is a hash that includes the
cluster, the namespace and the key, so a repeated request gives the same id, and no request can name the pages of a
collection in another namespace.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.errors import InvalidRequest
from raftcache.model.ids import ShardId
from raftcache.statemachine.collections.validation import is_valid_page, is_valid_root
from raftcache.statemachine.model.collection_records import (
    ID_BYTES,
    PAGES,
    field_times_of_root,
    id_of_root,
    last_page_number_of,
    page_prefix,
    page_record_key,
    parse_page_key,
    root_head_of,
    with_id,
)
from raftcache.statemachine.model.layout import (
    COLLECTION,
    DATA_PREFIX_BYTES,
    HAS_LIFETIME,
    HASH_BYTES,
    RECORD_BYTES_MIN,
    lease_of,
    value_offset,
)
from raftcache.statemachine.model.lease_records import FENCE_TOKEN_BYTES, FENCES
from raftcache.statemachine.model.limits import describe_key
from raftcache.statemachine.model.slots import slot_in, slots_in
from raftcache.statemachine.operations.internal.load import FindLoaded, LoadKeys, LoadPages, LoadRecords

BATCH_RECORDS_MAX: Final = 2_000
"""The most records in one batch. A replica applies them without a pause, in about 3 ms."""


@dataclass(slots=True)
class LoadBatch:
    """Records of one namespace in a backup, or the pages of its collections."""

    keys: list[bytes]
    """The stored key of each record."""
    records: list[bytes]
    owners: list[bytes]
    """For each page, the stored key of its collection. It is empty if the records are keys."""
    day_offset_ms: int
    """The wall-clock time minus the time of the saved shard."""


@dataclass(slots=True)
class LoadPlanner:
    """Plans the loads into the `namespace` of a cluster. Its methods raise `InvalidRequest` for a malformed batch."""

    cluster: int
    namespace: int
    revision: int
    """See `LoadRecords.revision`."""
    slot_owners: Sequence[ShardId]

    def commands(self, batch: LoadBatch, limits: LimitsSection) -> dict[ShardId, LoadRecords]:
        """Returns the command for each shard that gets some of the records."""
        return self._page_commands(batch, limits) if batch.owners else self._key_commands(batch, limits)

    def probe(self, batch: LoadBatch) -> tuple[ShardId, FindLoaded]:
        """Returns the read that tells whether the first of the batch's keys has been loaded, and its shard."""
        namespace, key = self.namespace, batch.keys[0]
        if batch.owners:
            namespace, key = PAGES, self._page_key(key, batch.owners[0])
        return self.slot_owners[slot_in(namespace, key)], FindLoaded(namespace, self.revision, key)

    def _key_commands(self, batch: LoadBatch, limits: LimitsSection) -> dict[ShardId, LoadRecords]:
        LoadKeys(self.namespace, self.revision, batch.keys, batch.records, batch.day_offset_ms).check(
            limits, internal=True
        )
        by_shard: dict[ShardId, LoadKeys] = {}
        for position, slot in enumerate(slots_in(self.namespace, batch.keys)):
            key, record, shard = batch.keys[position], batch.records[position], self.slot_owners[slot]
            if record[1] & COLLECTION:
                record = self._with_new_id(key, record)
            elif self.namespace == FENCES:
                # A fence loses the number of its namespace, which is another one in the restored cluster.
                record = record[:-HASH_BYTES][: value_offset(record) + FENCE_TOKEN_BYTES] + record[-HASH_BYTES:]
            command = by_shard.get(shard)
            if command is None:
                command = by_shard[shard] = LoadKeys(self.namespace, self.revision, [], [], batch.day_offset_ms)
            command.keys.append(key)
            command.records.append(record)
        return {shard: each for shard, each in by_shard.items()}  # noqa: C416 - it changes the type

    def _page_commands(self, batch: LoadBatch, limits: LimitsSection) -> dict[ShardId, LoadRecords]:
        LoadPages(self.namespace, self.revision, batch.keys, batch.records, batch.owners).check(limits, internal=True)
        by_shard: dict[ShardId, LoadPages] = {}
        for position, owner in enumerate(batch.owners):
            record, shard = batch.records[position], self.slot_owners[slot_in(self.namespace, owner)]
            page = record[RECORD_BYTES_MIN - HASH_BYTES : -HASH_BYTES]
            if not is_valid_page(page):
                raise InvalidRequest(f"a page of the collection {describe_key(owner)} is malformed")
            command = by_shard.get(shard)
            if command is None:
                command = by_shard[shard] = LoadPages(self.namespace, self.revision, [], [], [])
            command.keys.append(self._page_key(batch.keys[position], owner))
            command.pages.append(page)
            command.owners.append(owner)
        return {shard: each for shard, each in by_shard.items()}  # noqa: C416 - it changes the type

    def _with_new_id(self, key: bytes, record: bytes) -> bytes:
        """Returns the `record` of a collection with the id that it gets in this namespace."""
        at = value_offset(record)
        root = record[at:-HASH_BYTES]
        if self.namespace == FENCES or not is_valid_root(root):
            raise InvalidRequest(f"the collection {describe_key(key)} is malformed")
        return record[:at] + with_id(root, self._new_id(id_of_root(root), key)) + record[-HASH_BYTES:]

    def _page_key(self, saved_key: bytes, owner: bytes) -> bytes:
        """Returns the key that a page of the collection under the stored key `owner` gets."""
        prefix, number = parse_page_key(saved_key)
        new_id = self._new_id(prefix[-ID_BYTES:], owner)
        return page_record_key(page_prefix(slot_in(self.namespace, owner), new_id), number)

    def _new_id(self, saved_id: bytes, key: bytes) -> bytes:
        """Returns the id under which a restored collection stores its pages. The id depends on the target namespace, so
        a restore cannot overwrite the pages of another namespace.
        """
        return blake2b(b"%d %d " % (self.cluster, self.namespace) + saved_id + key, digest_size=ID_BYTES).digest()


# The `raftcache` command calls the following functions for every saved key. They are here because this module is compiled.


def loadable(
    namespace: int, record_keys: list[bytes], records: list[bytes], owned: bytes
) -> tuple[list[bytes], list[bytes]]:
    """Returns the stored keys and the records of those saved keys that have no lease, and whose slot is 1 in `owned`."""
    kept_keys: list[bytes] = []
    kept_records: list[bytes] = []
    keys = [record_key[DATA_PREFIX_BYTES:] for record_key in record_keys]
    for position, slot in enumerate(slots_in(namespace, keys)):
        if owned[slot] and not lease_of(records[position]):
            kept_keys.append(keys[position])
            kept_records.append(records[position])
    return kept_keys, kept_records


def count_lasting(records: list[bytes]) -> int:
    """Returns the number of these keys that have no TTL, and no fields with one."""
    count = 0
    for record in records:
        if record[1] & COLLECTION:
            count += not record[1] & HAS_LIFETIME and field_times_of_root(record[value_offset(record) :]) is None
        else:
            count += not record[1] & HAS_LIFETIME
    return count


def paged_collections(namespace: int, keys: list[bytes], records: list[bytes]) -> list[tuple[bytes, bytes]]:
    """Returns the `(page prefix, stored key)` of each collection with pages among these saved keys."""
    found: list[tuple[bytes, bytes]] = []
    for position, record in enumerate(records):
        if (head := root_head_of(record)) and last_page_number_of(head):
            found.append((page_prefix(slot_in(namespace, keys[position]), id_of_root(head)), keys[position]))
    return found
