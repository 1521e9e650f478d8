"""Decides which requests a leader still accepts when its node has run out of disk space or memory."""

from raftcache.errors import Corruption, NotCached, StorageFull
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.replica.replica import Replica
from raftcache.shard.request import Request
from raftcache.statemachine.operations import (
    SYSTEM_NAMESPACE,
    GetResult,
    OpenShard,
    Put,
    TimeToLive,
    Touch,
    Transaction,
)

REPEATED_BYTES_PER_TICK = 4 << 20
"""The most bytes that a full node reads for the results of repeated idempotency keys: a thousand small ones."""


class StorageFullFilter:
    """Checks the requests that the router is about to queue at a leader on this node."""

    def __init__(self, space_guard: SpaceGuard, pending: PendingRequests) -> None:
        self._space_guard = space_guard
        self._pending = pending
        self._repeated_bytes = 0
        """The bytes that were read for the results of repeated idempotency keys since the last tick."""

    def tick(self) -> None:
        """Renews the allowance of `REPEATED_BYTES_PER_TICK`."""
        self._repeated_bytes = 0

    def filter(self, replica: Replica, waiting: list[Request]) -> list[Request]:
        """Refuses writes with `StorageFull` while disk space or memory is exhausted, and returns the other requests.

        These requests always pass:
        - reads;
        - changes of the cluster metadata, which are needed to move a replica off a full disk;
        - the command that opens a new shard, whose slots nobody serves until then.

        Deletes pass while the log has room for them, because they free space. Opening a session then passes too,
        because deletes need one and the number of sessions is bounded. A repeated idempotency key gets its result.
        A new TTL passes until the shard is out of room, and the renewal of a TTL passes like a delete.
        """
        refusal = self._space_guard.growth_refusal(replica)
        if not refusal:
            return waiting
        kept = []
        for request in waiting:
            operation = request.operation
            system = isinstance(operation, (Put, Transaction)) and operation.namespace == SYSTEM_NAMESPACE
            system = system or isinstance(operation, OpenShard)
            grows = operation.grows() or (request.idempotency is not None and request.returns_values())
            grows = grows or (replica.space.refuses_new_ttls and _may_lengthen_record(replica, request))
            if system or not (operation.writes() if self._space_guard.delete_refusal(replica) else grows):
                kept.append(request)
            elif not self._maybe_repeat_result(replica, request):
                self._pending.reply(request, StorageFull(refusal))
        return kept

    def _maybe_repeat_result(self, replica: Replica, request: Request) -> bool:
        """Replies to a repeated idempotency key without a log entry, and returns whether it did."""
        machine = replica.machine
        if request.idempotency is None or machine is None or self._repeated_bytes >= REPEATED_BYTES_PER_TICK:
            return False
        result = machine.stored_result(request.idempotency)
        self._repeated_bytes += machine.table.idempotency.take_read_bytes()
        if result is not None:
            self._pending.reply(request, result, replica.shard, machine.applied_index)
        return result is not None


def _may_lengthen_record(replica: Replica, request: Request) -> bool:
    """Returns whether `request` is a `Touch` that lengthens its key's record. It does not wait for the disk to find out."""
    operation = request.operation
    if not isinstance(operation, Touch) or replica.machine is None:
        return False
    try:
        found = replica.machine.read(TimeToLive(operation.key, operation.namespace), request.slot, nonblocking=True)
    except (NotCached, Corruption):
        return operation.ttl_ms != 0
    return isinstance(found, GetResult) and found.entry is not None and operation.lengthens(found.entry)
