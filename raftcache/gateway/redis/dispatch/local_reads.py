"""Runs read-only commands at this node's replica, whether that leads or follows.

    reads of one turn ─► one read index ─► run at once ─┬─► replies
                                                        ├─ long, or a script ─► `CallExecutor`, at this replica
                                                        └─ needs a log entry or the leader's clock ─► the leader

Rules of this file:
- A read joins only a read index that is requested after it has arrived.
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
from raftcache.flow_control.reservations import SMALL_CALL_BYTES
from raftcache.flow_control.time_budget import WorkBudget
from raftcache.gateway.redis.dispatch.senders import LEADER_CALL_SENDER, error_in, fast_path_operation
from raftcache.gateway.redis.dispatch.slot_request import NO_REPLY_MEMORY, Sender, SenderContext, SlotRequest
from raftcache.redis.execution.executor import CallExecutor
from raftcache.redis.execution.inline_reader import InlineReader, NeedsExecutor, run_inline
from raftcache.redis.execution.reruns import RESTARTS_MAX
from raftcache.redis.execution.scheduler import TURN_BYTES_MAX
from raftcache.redis.protocol.replies import encode
from raftcache.redis.runtime.command_table import CommandTable
from raftcache.redis.runtime.pacing import COMMANDS_PER_CLOCK_READ
from raftcache.shard.request import Consistency, ReadIndex, Reply, Request
from raftcache.statemachine.operations import CheckUnchanged, CheckUnchangedResult
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE

BACKED_UP_POLL_SECONDS: Final = 0.02
"""How often a read checks whether its client has caught up."""


class _ReadGroup(Sender):
    """The reads of one shard and namespace that share the request for a read index."""

    def __init__(self, ready: deque[tuple[SlotRequest, ReadIndex, int]], request: Request) -> None:
        self.reads: list[SlotRequest] = []
        self.keys: list[bytes] = []
        self.request = request
        self._ready = ready

    def on_reply(self, context: SenderContext, request: SlotRequest, reply: Reply) -> None:
        sent = self.request
        sent.token = None  # The cycle would be left to the garbage collector.
        allows_stale = sent.consistency is Consistency.STALE
        read_index = ReadIndex(reply.index, sent.shard_time_ms, sent.namespaces_epoch, allows_stale)
        for read in self.reads:
            if isinstance(reply.result, CheckUnchangedResult):
                self._ready.append((read, read_index, 0))
            else:
                context.on_error(read, error_in(reply))


class LocalReads:
    """Serves the read-only requests of all connections from this node's replicas."""

    def __init__(self, context: SenderContext, table: CommandTable, executor: CallExecutor) -> None:
        self._context = context
        self._env = env = context.env
        self._table = table
        self._executor = executor
        self._budget = WorkBudget(env.clock, TURN_BYTES_MAX, env.settings.turn_ns)
        self._groups: dict[tuple[int, int, bool], _ReadGroup] = {}
        """The groups that have not been submitted, by shard, namespace and whether their reads are stale."""
        self._ready: deque[tuple[SlotRequest, ReadIndex, int]] = deque()
        """The reads that have their read index, each with the number of times that it has waited for the disk."""
        self._reader: InlineReader | None = None
        """Consecutive reads of a turn share it."""

    def maybe_add(self, read: SlotRequest) -> bool:
        """Accepts a routed read if this node has a replica that can serve it, and returns whether it did."""
        parts, delivery = read.parts(), read.delivery
        read_index, parts[-1].read_index = parts[-1].read_index, None
        if read_index is not None and read_index.namespaces_epoch == delivery.namespaces_epoch:
            self._make_ready(read, read_index, 0)
            return True
        consistency, deadline_ns = self._context.consistency_of(read), read.deadline_ns
        name = delivery.shard, delivery.namespace, consistency is Consistency.STALE
        group = self._groups.get(name)
        if group is None:
            if not self._env.node.require_engine().router.reads_locally(delivery.shard, consistency):
                return False
            check = CheckUnchanged([], delivery.namespace)
            request = Request(None, check, delivery.slot, deadline_ns, delivery.shard, None, consistency)
            group = self._groups[name] = _ReadGroup(self._ready, request)
            check.next_keys = group.keys
        group.reads.append(read)
        group.request.deadline_ns = min(group.request.deadline_ns, deadline_ns)
        for part in parts:
            if keys := self._keys_of(part):
                group.keys.append(keys[0])
        return True

    def _keys_of(self, part: SlotRequest) -> list[bytes]:
        return part.keys or self._table.find(part.commands[0]).keys(part.commands[0])

    def submit(self) -> None:
        """Requests the read indexes for the reads that were added since the last call."""
        for group in self._groups.values():
            self._context.submit(group, group.reads[0], group.request)
        self._groups.clear()

    def turn(self) -> None:
        """Serves the reads that have their read index, until the turn's time or bytes are spent."""
        if not self._ready:
            return
        self._budget.restart()
        unsent_bytes_max = self._env.limits.in_flight_bytes_max // 8
        while self._ready and not self._budget.spent():
            read, read_index, restarts = self._ready.popleft()
            if read.client.connection.buffered_bytes() > unsent_bytes_max:
                self._env.loop.call_later(BACKED_UP_POLL_SECONDS, partial(self._make_ready, read, read_index, restarts))
            else:
                self._serve(read, read_index, restarts)
        self._close_reader()
        if self._ready:
            self._env.loop.call_soon(self._env.schedule)

    def _serve(self, read: SlotRequest, read_index: ReadIndex, restarts: int) -> None:
        """Serves as many parts of `read` as it can at once. If that is none, it passes the read on."""
        parts, served = read.parts(), 0
        try:
            reader = self._reader
            if reader is None or reader.read_index is not read_index:
                self._close_reader()
                reader = self._reader = InlineReader(self._env, read.delivery.shard, read_index)
            self._budget.charge(1)
            try:
                for part in parts:
                    replies = self._run(reader, read, part)
                    if read.must_drop_reply(len(replies[0]) if len(replies) == 1 else sum(map(len, replies))):
                        raise MemoryShort(NO_REPLY_MEMORY)
                    part.succeed(replies)
                    served += 1
                    is_quick = part.fast_path is not None and len(replies[0]) <= SMALL_CALL_BYTES
                    if not (is_quick and served % COMMANDS_PER_CLOCK_READ) and self._budget.spent():
                        break
            except NotCached:
                for part in parts[served + 1 : served + LOOKUPS_AT_ONCE]:
                    for key in self._keys_of(part)[:1]:
                        reader.request_page(key, read.delivery.namespace)
                raise
        except Exception as error:  # noqa: BLE001 - the supervisor of local reads: a bug leaves no client waiting
            if not isinstance(error, (RaftCacheError, NeedsExecutor)):
                self._env.on_bug(error)
            self._close_reader()
            if not served:
                self._pass_on(read, read_index, restarts, error)
                return
        if served < len(parts):
            read.owner.requeue(parts[served:], len(parts) - served)
            parts[-1].read_index = read_index
        read.owner.on_finished(read)

    def _run(self, reader: InlineReader, read: SlotRequest, part: SlotRequest) -> list[bytes]:
        """Returns the encoded replies of one part of `read`. Raises: `RaftCacheError`, `NeedsExecutor`."""
        client, fast_path = read.client, part.fast_path
        operation = read.delivery.operation if part is read else fast_path_operation(part, read.delivery.namespace)
        is_tracking = bool(self._context.tracking) and client in self._context.tracking
        if fast_path is not None and operation is not None:
            result = reader.read_key(operation, read.delivery.slot)
            replies = [encode(fast_path.reply(operation, result), client.protocol)]
            self._budget.charge(len(replies[0]))
            hits, misses, ttl_ms = (0, 1, 0) if result.entry is None else (1, 0, result.entry.ttl_ms)
        else:
            view = reader.view
            # A view reports the TTL of a key only to its first reader.
            if view is None or view.batch.slot != read.delivery.slot or is_tracking:
                view = reader.open_view(LEADER_CALL_SENDER.build_call(self._context, read, 0, None))
            view.protocol = client.protocol
            replies = run_inline(self._table, view, part.commands, self._budget)
            hits, misses, ttl_ms = view.result.hits, view.result.misses, view.keys.ttl_ms
        reader.check_valid()
        self._env.stats.count_lookups(read.delivery.namespace, hits=hits, misses=misses)
        if is_tracking and ttl_ms:
            self._context.tracker.on_ttl_read(client, read.origin.database, part.commands, ttl_ms)
        return replies

    def _close_reader(self) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def _pass_on(self, read: SlotRequest, read_index: ReadIndex, restarts: int, error: Exception) -> None:
        """Continues a read that `error` has stopped: after the disk has responded, in the executor, or at the leader."""
        deadline_ns = read.deadline_ns
        if isinstance(error, NotCached) and read.parts()[0].fast_path is not None and restarts < RESTARTS_MAX:
            self._env.node.env.prefetcher.wait(partial(self._make_ready, read, read_index, restarts + 1), deadline_ns)
        elif isinstance(error, (NotLeader, Unavailable, MemoryShort)):
            self._on_response(read, error.with_traceback(None))  # The traceback holds the replies.
        else:
            call = LEADER_CALL_SENDER.build_call(self._context, read, deadline_ns, None)
            self._executor.start(call, partial(self._on_response, read), read_index)

    def _make_ready(self, read: SlotRequest, read_index: ReadIndex, restarts: int) -> None:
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
