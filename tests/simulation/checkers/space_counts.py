"""Compares the numbers that decide evictions, refusals and warnings with a recount from each replica's records."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from raftcache.statemachine.model.collection_records import last_page_number_of, root_head_of
from raftcache.statemachine.model.footprint import record_footprint
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, data_prefix, expiry_of, field_times_of, lease_of
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.usage import KeyTotals
from tests.framework.statemachine.expiry_index import unindexed

if TYPE_CHECKING:
    from tests.simulation.world.world import World


def wrong_counts(world: World) -> list[str]:
    """Returns a message for each number of a running replica that differs from its recount."""
    return [
        f"replica {replica.replica_id}, namespace {number}: {what} is {counted}, but the records give {recounted}"
        for node in world.nodes.values()
        if node.engine is not None
        for replica in node.engine.replicas.values()
        if replica.machine is not None and not replica.stopped
        for number in replica.machine.table.usage
        for what, counted, recounted in _recount(replica.machine.table, number)
        if counted != recounted
    ]


def unindexed_keys(world: World) -> list[str]:
    """Returns a message for each key that a replica's expiry index has lost, unless lost writes may explain that."""
    return [
        f"replica {replica.replica_id} has no entry for {key!r}"
        for node in world.nodes.values()
        if node.engine is not None and not world.budget.has_lost_writes
        for replica in node.engine.replicas.values()
        if replica.machine is not None and not replica.stopped
        for key in unindexed(replica.machine.table)
    ]


def _recount(table: KeyTable, number: int) -> Iterator[tuple[str, object, object]]:
    """Yields the name, the replica's value and the recounted value of each number of one namespace."""
    namespaces, used = table.namespaces, table.usage[number]
    records = {
        key[DATA_PREFIX_BYTES:]: record
        for key, record in table.records.scan(data_prefix(number), data_prefix(number + 1))
    }

    def totals(keys: set[bytes]) -> KeyTotals:
        sizes = {key: record_footprint(len(key), records[key]) for key in keys}
        paged = [key for key in keys if last_page_number_of(root_head_of(records[key]))]
        return KeyTotals(len(keys), sum(sizes.values()), sum(map(len, keys)), sum(sizes[key] for key in paged))

    keys = set(records)
    leased, expiring = {key for key in keys if lease_of(records[key])}, {key for key in keys if expiry_of(records[key])}
    yield (
        "the usage",
        (used.keys, used.record_bytes, used.expiring),
        (len(keys), totals(keys).record_bytes, len(expiring)),
    )
    yield "the leased part", used.leased, totals(leased)
    yield "the volatile part", used.volatile, totals(expiring - leased)
    yield "the permanent part", used.permanent, totals(keys - expiring - leased)
    yield (
        "the hashes with TTLs",
        used.expiring_hashes.keys,
        sum(field_times_of(each) is not None for each in records.values()),
    )
    if (policy := namespaces.evicting.get(number)) is None:
        return
    evictable = (expiring if policy.is_volatile else keys) - leased
    protected = totals(keys - evictable)
    yield "the evictable part", namespaces.evictable(number), totals(evictable)
    yield "the protected part", namespaces.protected(number), (protected.record_bytes, protected.keys)
