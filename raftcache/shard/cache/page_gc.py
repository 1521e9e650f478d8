"""Leaders delete the pages that no collection uses any more, such as those of a deleted or expired hash, and the
parts of finished or abandoned commits.

Removing a collection's key only notes its pages as garbage, which takes constant time and frees its quota at once. The
pages are then deleted through the log, one entry at a time in each shard. A new leader continues with what is left.

No page is deleted while a backup is being restored, because a repeated step of the restore could write it again.
"""

from functools import partial
from typing import Final

from raftcache.shard.cache.record_gc import RecordGc
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.collection_records import GARBAGE, ID_BYTES, parse_page_key
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES
from raftcache.statemachine.model.limits import MAINTENANCE_RECORD_BYTES_MAX
from raftcache.statemachine.model.records import require_cached
from raftcache.statemachine.operations import CollectGarbage
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.pages import garbage_pages
from raftcache.statemachine.tables.write_readiness import request_write

PAGES_PER_ENTRY_MIN: Final = 256
"""The pages that one entry deletes while the backlog is small. That takes each replica about 2 ms."""

PAGES_PER_ENTRY_MAX: Final = 4096
"""The most pages that one log entry deletes. That is more than one adds, so garbage cannot grow faster."""

RECORDS_PER_ENTRY_MAX: Final = 512
"""The most garbage records that one log entry cleans up. A garbage record lists unused pages of one collection."""


class PageGc(RecordGc):
    """Proposes the deletion of the unused pages of collections, in the shards that this node leads."""

    def tick(self) -> None:
        """Proposes a deletion of pages in each shard that this node leads and that has garbage."""
        for replica in self._registry.to_visit():
            self._remove_some(replica)

    def _next_removal(self, replica: Replica, machine: StateMachine) -> CollectGarbage | None:
        waiting = machine.keys_in(GARBAGE)
        if not waiting or self._registry.restoring or self._space.delete_refusal(replica):
            return None
        pages_max = min(PAGES_PER_ENTRY_MAX, PAGES_PER_ENTRY_MIN + 16 * waiting)
        keys = machine.first_keys(GARBAGE, min(RECORDS_PER_ENTRY_MAX, pages_max // 4))
        keys = [key for key in keys if parse_page_key(key)[0][-ID_BYTES:] not in self._env.open_commits]
        if replica.state.verification.may_have_damage:
            damaged = {parse_page_key(key[DATA_PREFIX_BYTES:])[0] for key in replica.state.known_damage.records}
            keys = [key for key in keys if parse_page_key(key)[0] not in damaged]
            pages_max = _verify_pages(machine.table, keys, pages_max)
        return CollectGarbage(replica.raft.term, keys, pages_max) if keys else None


def _verify_pages(table: KeyTable, keys: list[bytes], pages_max: int) -> int:
    """Verifies the first pages that the garbage `keys` list, and returns how many may be deleted. That is fewer than
    `pages_max` if they are large.

    Raises: `NotCached`, also if it finds new damage.
    """
    end_bytes, is_cached = table.work_bytes + MAINTENANCE_RECORD_BYTES_MAX, True
    for count, page in enumerate(table.records.read_cached(partial(garbage_pages, table, keys, pages_max)), 1):
        is_cached &= request_write(table, page)
        if table.work_bytes >= end_bytes:
            pages_max = count
            break
    require_cached(is_cached)
    return pages_max
