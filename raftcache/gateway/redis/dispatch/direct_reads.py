"""The direct path, on which the point reads of an otherwise idle connection go straight from its socket to a replica.

The problem
-----------
On the ordinary path a command gets a pending reply, a slot request and a place in three queues, and passes several
iterations of the event loop. That machinery keeps the order of a pipeline, and applies each write once. A connection that
only reads needs none of it, and it costs a GET several times as much as its lookup does.

The design
----------
While a connection has nothing else in flight and its input consists of point reads, such as GET, its `DirectQueue` takes
them from the parser as a *batch*. The batch gets a read index from each shard that it reads. It then runs on this node's
replicas, and its replies go to the socket in one write. A leader that holds a lease needs to ask nobody for a read index,
so it replies before it polls its sockets again. For a lone client, all this even happens inside `data_received`.

The path is optimistic, which is safe because a read that has not been answered has had no effect. At anything unusual,
the queue *hands back* all unanswered reads: they return to the parser, and take the ordinary path from its beginning. So
this module retries nothing and produces no error reply. It hands back if:

- another kind of command follows, so that the whole pipeline still takes one round trip;
- the client's state or rights have changed, or its socket or its user's memory has no room for the replies;
- this node has no replica that keeps up, or gets no read index;
- a read needs the leader or its command's general implementation, for example because its key is due to expire.

Rejected alternatives
---------------------
- Making new input wait for the connection's current batch is simpler. But clients such as Lettuce send the commands of
  all their threads over one connection, and would then wait for up to two round trips. So each batch gets its own read
  index, and the batches are only answered in order.
- Answering the reads in flight before a later write starts would delay that write by a round trip. They are handed back
  instead, although a read that is then merged with the write has to wait for its commit.
- Handing back a read whose page is not cached would cost every cold read a second read index. The batch waits instead.
- Answering every client inside `data_received` took up to a third more time with 50 clients. Each then pays for its own
  check of the lease and its own reader, and each reply wakes the client's process separately.
- Leases at followers would let every node reply immediately. But each write would then have to wait for all of them.

An example
----------
A client of a follower sends `GET a` and `HGET b f` together. `data_received` puts them into a batch, which joins the
iteration's `ReadGroup`. A round trip later the read index has arrived, and `DirectReads.turn` serves the batch. `GET a`
is answered, but `b` turns out to be a list. The HGET is handed back, and the ordinary path replies with WRONGTYPE.
"""

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.errors import MemoryShort, NotCached, RaftCacheError
from raftcache.flow_control.reservations import SMALL_CALL_BYTES
from raftcache.flow_control.time_budget import WorkBudget
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.pipeline_limits import CHEAP_BYTES_MAX, is_user_busy
from raftcache.gateway.redis.dispatch.read_indexes import ReadIndexes, WaitingRead
from raftcache.gateway.redis.dispatch.slot_request import NO_REPLY_MEMORY
from raftcache.gateway.redis.state.client_state import WRITE_BYTES_MAX
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.slow_log import shortened
from raftcache.model.ids import ShardId
from raftcache.redis.execution.inline_reader import InlineReaders
from raftcache.redis.execution.point_reads import Lookups, NeedsView, PointRead, point_read_of, request_pages
from raftcache.redis.execution.reruns import RESTARTS_MAX
from raftcache.redis.execution.scheduler import TURN_BYTES_MAX
from raftcache.redis.protocol.parser import RespParser
from raftcache.redis.protocol.replies import CommandError
from raftcache.redis.runtime.command_table import CommandCall
from raftcache.redis.runtime.limits import command_memory
from raftcache.redis.runtime.pacing import COMMANDS_PER_CLOCK_READ
from raftcache.shard.request import Consistency, ReadIndex
from raftcache.statemachine.model.slots import is_pinned, slot_in, slot_of

BATCH_READS_MAX: Final = 256
"""The most reads in a batch. That is as many commands as a connection parses in one turn on the ordinary path."""
BATCH_BYTES: Final = 64 << 10
"""A batch takes no further read once its commands have this much memory."""
INPUT_BYTES_MAX: Final = 256 << 10
"""The most input that all connections together parse inside `data_received` between two turns. That takes about 10 ms.
The limit for a single call is `connection.DIRECT_INPUT_BYTES_MAX`.
"""
CALLBACK_BYTES: Final = 256
"""A call of `data_received` takes about as long as parsing this much input."""
QUIET_NS: Final = 50_000
"""Input that arrives this long after the last reply is assumed to be alone in its iteration of the event loop. The
callbacks of one iteration follow each other within about 10 microseconds.
"""


class _ReadBatch(WaitingRead):
    """The point reads that a connection has parsed at one time."""

    def __init__(self, queue: "DirectQueue", begun_ns: int) -> None:
        self.queue = queue
        self.begun_ns = begun_ns
        self.commands: list[list[bytes]] = []
        self.reads: list[PointRead] = []
        """The implementation of each command."""
        self.size = 0
        """The memory of the commands, in bytes."""
        self.namespace = 0
        self.owners: Sequence[ShardId] = ()
        """The shard of each slot, as it was when the batch began."""
        self.read_indexes: list[ReadIndex] = []
        self.awaited = 0
        """The number of read indexes for which the batch waits, or 1 while it waits for the disk."""
        self.served = 0
        """The number of commands that have been answered."""
        self.restarts = 0
        """How often the next command has waited for the disk."""

    def on_read_index(self, read_index: ReadIndex) -> None:
        self.read_indexes.append(read_index)
        self.resume()

    def on_failed(self, error: RaftCacheError) -> None:
        self.queue.on_failed(self, error)

    def resume(self) -> None:
        """Notes that one of the things for which the batch waits has arrived. The caller must arrange for a turn."""
        self.awaited -= 1
        if not self.awaited:
            self.queue.make_ready()

    def keys(self) -> list[bytes]:
        keys: list[bytes] = []
        for at, arguments in enumerate(self.commands):
            keys += self.reads[at].keys(arguments)
        return keys

    def keys_by_shard(self, keys: list[bytes]) -> dict[ShardId, list[bytes]]:
        by_shard: dict[ShardId, list[bytes]] = {}
        for key in keys:
            shard = self.owners[slot_of(key)]
            if shard in by_shard:
                by_shard[shard].append(key)
            else:
                by_shard[shard] = [key]
        return by_shard


def _may_read_directly(client: RedisClient) -> bool:
    """Returns whether the client is idle, and uses nothing that only the ordinary path supports."""
    if client.replies.pending or client.tracking is not None or client.transaction.open or client.subscriptions:
        return False
    if client.replies.silences_next() or client.services.monitors.recordings or client.mode == "sentinel":
        return False
    client.env.gateway.authorizer.check_hold()
    is_admitted = client.access.is_current() and client.access.usable
    return is_admitted and client.consistency is Consistency.LINEARIZABLE and client.connection.can_reply()


def _admit_reads(client: RedisClient, commands: list[list[bytes]], keys: list[bytes], *, pinned: bool) -> bool:
    """Returns whether the point reads `commands`, which read `keys`, may run on the direct path.

    Raises: `CommandError`, `RaftCacheError`. The caller treats them as False, and the ordinary path reports them.
    """
    client.access.admit("redis.get")
    if not client.access.may_read(keys, client.namespace):
        return False
    for command_filter in client.filters:
        for arguments in commands:
            command = client.table.find(arguments)
            command_filter(client, CommandCall(command, arguments, command.keys(arguments), pinned))
    return True


class DirectQueue:
    """The reads of one connection that are on the direct path."""

    def __init__(self, reads: "DirectReads", client: RedisClient) -> None:
        self.needs_input = False
        """Whether the last `take_input` has left no complete command in the parser."""
        self._reads = reads
        self._env = client.env
        self._client = client
        self._batches: deque[_ReadBatch] = deque()
        self._must_hand_back = False
        self._handed_back_count = 0
        """The number of reads that were handed back, and that the connection has not started again yet."""
        self._handed_back_ns = 0
        """When the oldest of those reads arrived."""

    def is_empty(self) -> bool:
        return not self._batches

    def has_room(self) -> bool:
        """Returns whether the queue may take another batch. The limits are those for cheap commands in a pipeline."""
        return self._client.held_bytes < CHEAP_BYTES_MAX and not is_user_busy(self._client)

    # --- Taking reads -------------------------------------------------------------------------------------------------

    def take_input(self, parser: RespParser, now_ns: int) -> bool:
        """Takes the next batch of reads from `parser`, if there is room, and answers it immediately if it can.

        Returns False if the connection must continue on the ordinary path. The queue is then empty, and all commands
        that it has not answered are back in `parser`.
        """
        self.needs_input = False
        if parser.has_returned_commands():
            return False
        if not self._must_hand_back and _may_read_directly(self._client):
            if not self.has_room():
                return bool(self._batches)
            if self._take_batch(parser, now_ns) and not self._must_hand_back:
                return True
        self.hand_back(parser)
        return False

    def _take_batch(self, parser: RespParser, now_ns: int) -> bool:
        """Parses and starts a batch. Returns False if its commands are back in `parser` instead."""
        batch = _ReadBatch(self, now_ns)
        if not (self._parse(batch, parser) and (not batch.commands or self._start(batch))):
            self._return_to(parser, batch)
            return False
        self._reads.on_new_batch(self._client.id, now_ns)
        return True

    def _parse(self, batch: _ReadBatch, parser: RespParser) -> bool:
        """Fills `batch` from `parser`. Returns False if it has met anything but a point read, and put that back."""
        while len(batch.commands) < BATCH_READS_MAX and batch.size < BATCH_BYTES:
            try:
                arguments = parser.next()
            except CommandError as error:
                parser.put_back_error(error)
                return False
            if arguments is None:
                self.needs_input = True
                break
            read = point_read_of(arguments)
            if read is None:
                parser.put_back(arguments)
                return False
            batch.commands.append(arguments)
            batch.reads.append(read)
            batch.size += command_memory(arguments)
        return True

    def _start(self, batch: _ReadBatch) -> bool:
        """Admits a batch and requests its read indexes. Returns False if it must take the ordinary path."""
        client, keys = self._client, batch.keys()
        # Replicas of different shards lag by different amounts, so reads that run together may seem to be out of order.
        if self._env.settings.strict_order and (self._batches or len(batch.commands) > 1):
            return False
        try:
            registry = self._env.node.require_engine().registry
            namespace = registry.metadata.namespaces.by_name.get(client.namespace)
            if namespace is None:
                return False
            batch.namespace, batch.owners = namespace.number, registry.slot_owners()
            if not _admit_reads(client, batch.commands, keys, pinned=is_pinned(batch.namespace)):
                return False
            if not self._reads.request_read_indexes(batch, keys):
                return False
        except (CommandError, RaftCacheError):
            return False
        client.connection.active_ns = batch.begun_ns
        self._batches.append(batch)
        self._count(batch, 1)
        return True

    def _count(self, batch: _ReadBatch, sign: int) -> None:
        """Counts a batch as in flight for its client and user, or with a `sign` of -1 stops counting it."""
        self._client.held_bytes += sign * batch.size
        self._client.connection.user.calls.add(sign * len(batch.commands))

    # --- Handing them back --------------------------------------------------------------------------------------------

    def hand_back(self, parser: RespParser) -> None:
        """Empties the queue, and returns its unanswered commands to `parser`."""
        self._must_hand_back = False
        while self._batches:
            batch = self._batches.pop()
            self._count(batch, -1)
            self._return_to(parser, batch)

    def _return_to(self, parser: RespParser, batch: _ReadBatch) -> None:
        self._handed_back_ns = batch.begun_ns
        while len(batch.commands) > batch.served:
            parser.put_back(batch.commands.pop())
            self._handed_back_count += 1

    def pop_arrival_ns(self, now_ns: int) -> int:
        """Returns the arrival time of the command that the connection is starting, which is `now_ns` unless the command
        was handed back. It must be called once for each command.
        """
        if not self._handed_back_count:
            return now_ns
        self._handed_back_count -= 1
        return self._handed_back_ns

    def forget_arrival(self) -> None:
        """Makes the reads that were handed back count as new commands. They now wait for their client to read its
        replies, and that time must not count as a wait for this node.
        """
        self._handed_back_count = 0

    def _hand_back_soon(self) -> None:
        self._must_hand_back = True
        self._client.connection.request_turn()

    def on_failed(self, batch: _ReadBatch, error: RaftCacheError) -> None:
        """Handles a batch that gets no read index. The time that it has waited counts towards `redis.deadline_ms`."""
        if batch in self._batches and not self._must_hand_back:
            self._hand_back_soon()
            left_ns = batch.begun_ns + self._env.settings.deadline_ns - self._env.clock.monotonic_ns()
            self._env.loop.call_later(max(0, left_ns) / NS_PER_SECOND, partial(self._on_deadline, batch, error.message))

    def _on_deadline(self, batch: _ReadBatch, reason: str) -> None:
        if self._client.replies.is_running_since(batch.begun_ns):
            self._client.time_out(reason)

    # --- Serving them -------------------------------------------------------------------------------------------------

    def make_ready(self) -> None:
        self._reads.ready.append(self)

    def _on_pages_read(self, batch: _ReadBatch) -> None:
        batch.resume()
        self._env.schedule()

    def serve(self) -> None:
        """Answers the batches that are ready, in order, until the budget is spent."""
        try:
            while self._has_ready_batch():
                batch = self._batches[0]
                if _may_read_directly(self._client):
                    self._serve(batch)
                else:
                    self._hand_back_soon()
                if batch.served == len(batch.commands):
                    self._count(self._batches.popleft(), -1)
                if self._has_ready_batch() and self._reads.budget.spent():
                    self.make_ready()
                    break
        except Exception as error:  # noqa: BLE001 - the supervisor of direct reads: a bug ends only its connection
            self._env.on_bug(error)
            self._client.connection.abort()

    def _has_ready_batch(self) -> bool:
        return bool(self._batches) and not (self._batches[0].awaited or self._must_hand_back)

    def _serve(self, batch: _ReadBatch) -> None:
        """Runs the next reads of `batch`, and writes their replies to the socket."""
        first = batch.served
        replies: list[bytes] = []
        try:
            self._run(batch, self._reads.lookups(batch), replies)
        except (RaftCacheError, NeedsView):
            self._reads.readers.close()
            self._hand_back_soon()
        if replies:
            self._client.connection.write_directly(replies[0] if len(replies) == 1 else b"".join(replies))
            self._record(batch, first)

    def _run(self, batch: _ReadBatch, lookups: Lookups, replies: list[bytes]) -> None:
        """Appends replies to `replies` until the batch ends, must wait for the disk, has filled one write to the socket
        or has spent the budget. Raises: `RaftCacheError`, `NeedsView`.
        """
        env, client, budget = self._env, self._client, self._reads.budget
        size = hits = misses = 0
        try:
            while batch.served < len(batch.commands) and size < WRITE_BYTES_MAX:
                reply = batch.reads[batch.served].run(lookups, batch.commands[batch.served], client.protocol)
                size += len(reply)
                if size > SMALL_CALL_BYTES and not client.connection.try_charge(len(reply)):
                    raise MemoryShort(NO_REPLY_MEMORY)
                replies.append(reply)
                batch.served += 1
                batch.restarts, hits, misses = 0, lookups.hits, lookups.misses
                work_bytes = max(lookups.work_bytes(), len(reply))
                budget.charge(work_bytes)
                if (work_bytes > SMALL_CALL_BYTES or not len(replies) % COMMANDS_PER_CLOCK_READ) and budget.spent():
                    break
        except NotCached:
            if batch.restarts == RESTARTS_MAX:
                raise
            request_pages(lookups, batch.commands[batch.served :])
            batch.restarts, batch.awaited = batch.restarts + 1, 1
            deadline_ns = batch.begun_ns + env.settings.deadline_ns
            env.node.env.prefetcher.wait(partial(self._on_pages_read, batch), deadline_ns)
        finally:
            env.stats.count_lookups(batch.namespace, hits=hits, misses=misses)

    def _record(self, batch: _ReadBatch, first: int) -> None:
        """Records the commands that were answered from position `first` on in the metrics, INFO and the slow log."""
        client, reads, now_ns = self._client, batch.reads, self._env.clock.monotonic_ns()
        if now_ns - batch.begun_ns >= self._env.slow_log.threshold_ns:
            for at in range(first, batch.served):
                shown, user = shortened(batch.commands[at]), client.access.permissions.user_id
                client.log_slow(reads[at].method, shown, now_ns - batch.begun_ns, user)
        for at in range(first + 1, batch.served + 1):
            if at == batch.served or reads[at] is not reads[first]:
                client.count_calls(reads[first].method, "OK", at - first, begun_ns=batch.begun_ns, now_ns=now_ns)
                first = at
        client.info.last_command = reads[batch.served - 1].name


class DirectReads:
    """Serves the `DirectQueue`s of all connections of a node."""

    def __init__(self, env: RedisEnv, read_indexes: ReadIndexes, readers: InlineReaders) -> None:
        self.budget = WorkBudget(env.clock, TURN_BYTES_MAX, env.settings.turn_ns)
        self.readers = readers
        self.ready: deque[DirectQueue] = deque()
        """The queues that may have a batch to serve. A queue can be listed more than once."""
        self._env = env
        self._read_indexes = read_indexes
        self._input_bytes = 0
        """What `admit_input` has counted since the last turn or immediate reply."""
        self._last_client = 0
        """The id of the client that has sent the last batch."""
        self._quiet_from_ns = 0
        """The time from which a batch of another client counts as being alone."""

    def admit_input(self, size: int) -> bool:
        """Counts `size` bytes, and returns whether `data_received` may parse them. If not, they wait for a turn."""
        self._input_bytes += CALLBACK_BYTES + size
        return self._input_bytes <= INPUT_BYTES_MAX

    def request_read_indexes(self, batch: _ReadBatch, keys: list[bytes]) -> bool:
        """Makes `batch` wait for a read index from each shard of its `keys`. Returns False if this node lacks a replica
        that can serve them. Raises: `Unavailable` outside a cluster.
        """
        if len(keys) == 1 or is_pinned(batch.namespace):
            return self._join_group(batch, keys)
        return all(self._join_group(batch, shard_keys) for shard_keys in batch.keys_by_shard(keys).values())

    def _join_group(self, batch: _ReadBatch, keys: list[bytes]) -> bool:
        slot = slot_in(batch.namespace, keys[0])
        group = self._read_indexes.group(batch.owners[slot], batch.namespace, slot, Consistency.LINEARIZABLE)
        if group is None:
            return False
        group.add(batch, batch.begun_ns + self._env.settings.deadline_ns)
        group.keys += keys
        batch.awaited += 1
        return True

    def on_new_batch(self, client_id: int, now_ns: int) -> None:
        """Serves a batch immediately if a lease allows that and no other batch is likely to follow it in this iteration
        of the event loop. Otherwise it schedules a turn, in which the batches share their work. The batch may be empty.
        """
        env = self._env
        is_alone = not env.scheduled and (client_id == self._last_client or now_ns >= self._quiet_from_ns)
        self._last_client = client_id
        if is_alone and self._read_indexes.confirm_by_lease():
            self._input_bytes = 0
            self._serve_ready(now_ns)
        if self.ready or self._read_indexes.has_new_groups():
            env.schedule()

    def lookups(self, batch: _ReadBatch) -> Lookups:
        """Returns the `Lookups` for `batch`. Raises: `Unavailable` if a replica has not applied the batch's read index."""
        readers = [self.readers.at(read_index) for read_index in batch.read_indexes]
        return Lookups(batch.namespace, readers, batch.owners, self._env.limits)

    def turn(self) -> None:
        """Serves the queues that are ready, until the budget is spent. The rest stay in `ready`."""
        self._input_bytes = 0
        self._read_indexes.confirm_by_lease()
        if self.ready:
            self._serve_ready(self._env.clock.monotonic_ns())

    def _serve_ready(self, now_ns: int) -> None:
        self.budget.restart()
        while self.ready and not self.budget.spent():
            self.ready.popleft().serve()
        self.readers.close()
        # The pause grows with the work, so that a series of immediate replies cannot take more than half of an iteration.
        ended_ns = self._env.clock.monotonic_ns()
        self._quiet_from_ns = ended_ns + max(QUIET_NS, ended_ns - now_ns)
