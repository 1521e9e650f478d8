"""Runs the read-only commands of the ordinary path at this node's replica, whether that leads or follows.

    reads of one turn ─► one read index ─► run at once ─┬─► replies
                                                        ├─ long, or a script ─► `CallExecutor`, at this replica
                                                        └─ needs a log entry or the leader's clock ─► the leader

Rules of this file:
- A point read runs as it does on the direct path (`point_reads`), and any other command on a `SlotView`.
- The leader may respond in this replica's place, so the `InlineReader` checks that the read index is applied here.
- Each part of a merged request sees one state. If only the first parts can be served, the others return to their queue,
  and keep the read index.
- A read waits while its client is far behind with reading replies, so that a pipeline may ask for many large values.
- Without a replica that keeps up, a read goes to the leader as a write does, by its request's `Sender`.
"""

from collections import deque
from functools import partial
from typing import Final

from raftcache.errors import MemoryShort, NotCached, NotLeader, RaftCacheError, Unavailable
from raftcache.flow_control.time_budget import WorkBudget
from raftcache.gateway.redis.dispatch.read_indexes import ReadIndexes, WaitingRead
from raftcache.gateway.redis.dispatch.senders import LEADER_CALL_SENDER
from raftcache.gateway.redis.dispatch.slot_request import NO_REPLY_MEMORY, SenderContext, SlotRequest
from raftcache.redis.execution.executor import CallExecutor
from raftcache.redis.execution.inline_reader import InlineReader, InlineReaders, NeedsExecutor, run_inline
from raftcache.redis.execution.point_reads import Lookups, NeedsView, PointRead, point_read_of, request_pages
from raftcache.redis.execution.reruns import RESTARTS_MAX
from raftcache.redis.execution.scheduler import TURN_BYTES_MAX
from raftcache.redis.runtime.command_table import CommandTable
from raftcache.shard.request import ReadIndex
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE

BACKED_UP_POLL_SECONDS: Final = 0.02
"""How often a read checks whether its client has caught up."""


class _WaitingRequest(WaitingRead):
    """A request that waits for its read index."""

    def __init__(self, reads: "LocalReads", context: SenderContext, request: SlotRequest) -> None:
        self._reads = reads
        self._context = context
        self._request = request

    def on_read_index(self, read_index: ReadIndex) -> None:
        self._reads.make_ready(self._request, read_index, 0)

    def on_failed(self, error: RaftCacheError) -> None:
        self._context.on_error(self._request, error)


class LocalReads:
    """Serves the read-only requests of all connections from this node's replicas."""

    def __init__(
        self, context: SenderContext, table: CommandTable, executor: CallExecutor, read_indexes: ReadIndexes
    ) -> None:
        self._context = context
        self._env = env = context.env
        self._table = table
        self._executor = executor
        self._read_indexes = read_indexes
        self._budget = WorkBudget(env.clock, TURN_BYTES_MAX, env.settings.turn_ns)
        self._ready: deque[tuple[SlotRequest, ReadIndex, int]] = deque()
        """The reads that have their read index, each with the number of times that it has waited for the disk."""
        self.readers = InlineReaders(env)
        """`DirectReads` uses these readers too, so that a node has only one `HashCache`."""

    def maybe_add(self, read: SlotRequest) -> bool:
        """Accepts a routed read if this node has a replica that can serve it, and returns whether it did."""
        parts, delivery = read.parts(), read.delivery
        read_index, parts[-1].read_index = parts[-1].read_index, None
        if read_index is not None and read_index.namespaces_epoch == delivery.namespaces_epoch:
            self.make_ready(read, read_index, 0)
            return True
        consistency = self._context.consistency_of(read)
        group = self._read_indexes.group(delivery.shard, delivery.namespace, delivery.slot, consistency)
        if group is None:
            return False
        group.add(_WaitingRequest(self, self._context, read), read.deadline_ns)
        for part in parts:
            if keys := part.keys or self._table.find(part.commands[0]).keys(part.commands[0]):
                group.keys.append(keys[0])
        return True

    def turn(self) -> None:
        """Serves the reads that have their read index, until the turn's time or bytes are spent."""
        if not self._ready:
            return
        self._budget.restart()
        unsent_bytes_max = self._env.limits.in_flight_bytes_max // 8
        while self._ready and not self._budget.spent():
            read, read_index, restarts = self._ready.popleft()
            if read.client.connection.buffered_bytes() > unsent_bytes_max:
                self._env.loop.call_later(BACKED_UP_POLL_SECONDS, partial(self.make_ready, read, read_index, restarts))
            else:
                self._serve(read, read_index, restarts)
        self.readers.close()
        if self._ready:
            self._env.loop.call_soon(self._env.schedule)

    def _serve(self, read: SlotRequest, read_index: ReadIndex, restarts: int) -> None:
        """Serves as many parts of `read` as it can at once. If that is none, it passes the read on."""
        parts, served = read.parts(), 0
        try:
            reader = self.readers.at(read_index)
            self._budget.charge(1)
            try:
                for part in parts:
                    replies = self._run(reader, read, part)
                    size = len(replies[0]) if len(replies) == 1 else sum(map(len, replies))
                    if read.must_drop_reply(size):
                        raise MemoryShort(NO_REPLY_MEMORY)
                    part.succeed(replies)
                    served += 1
                    if self._budget.spent():
                        break
            except NotCached:
                lookups = Lookups(read.delivery.namespace, [reader], (), self._env.limits)
                request_pages(lookups, [part.commands[0] for part in parts[served : served + LOOKUPS_AT_ONCE]])
                raise
        except Exception as error:  # noqa: BLE001 - the supervisor of local reads: a bug leaves no client waiting
            if not isinstance(error, (RaftCacheError, NeedsExecutor)):
                self._env.on_bug(error)
            self.readers.close()
            if not served:
                self._pass_on(read, read_index, restarts, error)
                return
        if served < len(parts):
            read.owner.requeue(parts[served:], len(parts) - served)
            parts[-1].read_index = read_index
        read.owner.on_finished(read)

    def _run(self, reader: InlineReader, read: SlotRequest, part: SlotRequest) -> list[bytes]:
        """Returns the encoded replies of one part of `read`. Raises: `RaftCacheError`, `NeedsExecutor`."""
        client, namespace = read.client, read.delivery.namespace
        is_tracking = bool(self._context.tracking) and client in self._context.tracking
        if (point_read := _point_read_of(part)) is not None:
            lookups = Lookups(namespace, [reader], (), self._env.limits)
            try:
                replies = [point_read.run(lookups, part.commands[0], client.protocol)]
            except NeedsView:
                point_read = None
            else:
                self._budget.charge(max(lookups.work_bytes(), len(replies[0])))
                hits, misses, ttl_ms = lookups.hits, lookups.misses, lookups.ttl_ms
        if point_read is None:
            view = reader.view
            # A view reports the TTL of a key only to its first reader.
            if view is None or view.batch.slot != read.delivery.slot or is_tracking:
                view = reader.open_view(LEADER_CALL_SENDER.build_call(self._context, read, 0, None))
            view.protocol = client.protocol
            replies = run_inline(self._table, view, part.commands, self._budget)
            hits, misses, ttl_ms = view.result.hits, view.result.misses, view.keys.ttl_ms
            reader.check_valid()
        self._env.stats.count_lookups(namespace, hits=hits, misses=misses)
        if is_tracking and ttl_ms:
            self._context.tracker.on_ttl_read(client, read.origin.database, part.commands, ttl_ms)
        return replies

    def _pass_on(self, read: SlotRequest, read_index: ReadIndex, restarts: int, error: Exception) -> None:
        """Continues a read that `error` has stopped: after the disk has responded, in the executor, or at the leader."""
        deadline_ns = read.deadline_ns
        if isinstance(error, NotCached) and _point_read_of(read.parts()[0]) is not None and restarts < RESTARTS_MAX:
            self._env.node.env.prefetcher.wait(partial(self.make_ready, read, read_index, restarts + 1), deadline_ns)
        elif isinstance(error, (NotLeader, Unavailable, MemoryShort)):
            self._on_response(read, error.with_traceback(None))  # The traceback holds the replies.
        else:
            call = LEADER_CALL_SENDER.build_call(self._context, read, deadline_ns, None)
            self._executor.start(call, partial(self._on_response, read), read_index)

    def make_ready(self, read: SlotRequest, read_index: ReadIndex, restarts: int) -> None:
        self._ready.append((read, read_index, restarts))
        self._env.schedule()

    def _on_response(self, read: SlotRequest, response: bytes | RaftCacheError) -> None:
        if isinstance(response, bytes):
            LEADER_CALL_SENDER.on_response(self._context, read, response)
        elif isinstance(response, (NotLeader, Unavailable)):
            read.needs_leader, read.deadline_ns = True, 0
            self._context.send(read)
        else:
            self._context.on_error(read, response)


def _point_read_of(part: SlotRequest) -> PointRead | None:
    """Returns the point read that is the only command of `part`, or None. Several commands need a view's limits."""
    return point_read_of(part.commands[0]) if len(part.commands) == 1 else None
