"""Finds out whether a record can be written without waiting for the disk or for a repair, and requests what is missing.

Nothing here changes replicated state.
"""

from raftcache.errors import RecordDamaged
from raftcache.statemachine.model.collection_records import GARBAGE, garbage_of_root, last_page_number_of, root_head_of
from raftcache.statemachine.model.layout import TABLE_DATA, data_prefix, lease_of, slot_of_record
from raftcache.statemachine.model.lease_records import LEASES, MEMBERS, key_of
from raftcache.statemachine.tables.keys import KeyTable


def request_write(table: KeyTable, record_key: bytes, *, removes: bool = False) -> bool:
    """Requests the pages that a write of this record would read, and returns whether they are cached. A record
    that turns out to be damaged counts as not cached, so that the write waits for its repair.
    """
    records = table.records
    if not records.request(record_key):
        return False
    if not record_key.startswith(TABLE_DATA):
        return True
    try:
        record = table.verified_record(record_key)
    except RecordDamaged as damage:
        records.request_repair(damage)
        return False
    if record is None:
        return True
    head = root_head_of(record) if removes else b""
    if head and last_page_number_of(head):  # Removing this collection writes a garbage record.
        if not request_write(table, data_prefix(GARBAGE) + garbage_of_root(slot_of_record(record_key), head)[0]):
            return False
    lease = lease_of(record)
    return not lease or all(records.request(data_prefix(each) + key_of(lease)) for each in (LEASES, MEMBERS))


def without_damaged(table: KeyTable, namespace: int, keys: list[bytes]) -> list[bytes]:
    """Verifies the cached records under these stored keys, and returns the keys that are not known to be damaged."""
    records, prefix = table.records, data_prefix(namespace)
    for key in keys:
        if not records.is_damaged(prefix + key):
            request_write(table, prefix + key)
    return [key for key in keys if not records.is_damaged(prefix + key)]
