"""The ways in which a slot request travels to its leader. Each is a `Sender`, which builds the request and reads the
reply.

    FastPathSender      one command with a fast path         one operation, such as a `Put`
    GroupedPuts         plain puts of several requests       one `PutMany`
    MergedPuts          a merged request of plain puts       one `PutMany`
    LeaderCallSender    any commands                         a `LeaderCall`

Rules of this file:
- Whoever makes a request chooses its sender. If that cannot express the commands, the request falls back to a leader
  call for good.
- A write keeps its sender while it holds a sequence number, so that every attempt means the same to its session.
- All requests of a single command share a few sender objects, so choosing one allocates nothing.
"""

from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.errors import (
    InvalidRequest,
    KeyLost,
    MemoryShort,
    NamespaceChanged,
    NamespaceNotFound,
    OutcomeUnknown,
    PutResultsDiffer,
    QuotaExceeded,
    RaftCacheError,
    RecallPending,
)
from raftcache.gateway.redis.dispatch import ordering
from raftcache.gateway.redis.dispatch.slot_request import NO_REPLY_MEMORY, Sender, SenderContext, SlotRequest
from raftcache.gateway.redis.dispatch.write_queue import SMALL_REPLY_BYTES_MAX
from raftcache.redis.protocol.replies import OK, CommandError, encode, keyword, refusal
from raftcache.redis.runtime.command_table import FastPath
from raftcache.redis.runtime.leader_call import SEVERAL_SENDERS, LeaderCall
from raftcache.redis.runtime.leader_codec import decode_leader_result
from raftcache.shard.request import SHARE_BYTES, Reply, Request, failure_of
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import (
    Failure,
    GetResult,
    KeyOperation,
    Put,
    PutMany,
    PutManyResult,
    Result,
    SessionStamp,
    result_bytes,
)


class FastPathSender(Sender):
    """Sends one command as the operation that `SlotRequest.fast_path` builds."""

    def __init__(self, *, may_group: bool) -> None:
        self._may_group = may_group

    def prepare(self, request: SlotRequest, limits: LimitsSection) -> bool:
        operation = _fast_path_operation(request, request.delivery.namespace)
        if operation is None:
            return False
        if request.writes:
            # Key and value of a put have been checked, and `check` would hash the key again.
            if type(operation) is not Put:
                operation.check(limits)
            request.delivery.size = operation.request_bytes()
            request.delivery.small_reply = operation.reply_bytes_max(limits.value_bytes_max) <= SMALL_REPLY_BYTES_MAX
        request.delivery.operation = operation
        return True

    def groupable_put(self, request: SlotRequest) -> Put | None:
        return _plain_put(request.delivery.operation) if self._may_group else None

    def send(self, context: SenderContext, request: SlotRequest, stamp: SessionStamp | None) -> None:
        operation, delivery = request.delivery.operation, request.delivery
        assert operation is not None, "the request is not prepared"
        consistency = context.consistency_of(request)
        built = Request(None, operation, delivery.slot, request.deadline_ns, delivery.shard, stamp, consistency)
        context.submit(self, request, built)

    def on_reply(self, context: SenderContext, request: SlotRequest, reply: Reply) -> None:
        result = reply.result
        if isinstance(result, (Failure, RaftCacheError)):
            context.on_error(request, error_in(reply))
            return
        if request.writes and not request.delivery.small_reply:
            context.record_reply_size(request, result_bytes(result))
        elif not request.writes and request.must_drop_reply(result_bytes(result)):
            context.on_error(request, MemoryShort(NO_REPLY_MEMORY))
            return
        context.succeed(request, [_fast_path_reply(context, request, result)])

    def on_refused(self, request: SlotRequest, error: RaftCacheError) -> bool:
        if isinstance(error, RecallPending):
            # A client caches this key, or that of another put of its group. The others must not wait for that.
            request.sender = _UNGROUPED_SENDER
        elif isinstance(error, KeyLost) and self.groupable_put(request) is not None:
            request.sender = _UNGROUPED_SENDER  # The lost key may be that of another client's put.
            return True
        elif isinstance(error, InvalidRequest) and request.delivery.operation is not None:
            # The command's general implementation produces Redis' own error text.
            fall_back(request)
            return True
        return False


class _PutManySender(Sender):
    """Sends plain puts with one TTL and namespace, and consecutive sequence numbers, as one `PutMany`."""

    def __init__(self) -> None:
        self._puts = PutMany([], [], 0, 0)

    def _maybe_append(self, put: Put) -> bool:
        """Appends a plain put unless its TTL or namespace differs from the others', and returns whether it did."""
        puts = self._puts
        if not puts.keys:
            puts.ttl_ms, puts.namespace = put.ttl_ms, put.namespace
        elif put.ttl_ms != puts.ttl_ms or put.namespace != puts.namespace:
            return False
        puts.keys.append(put.key)
        puts.values.append(put.value)
        return True

    def send(self, context: SenderContext, request: SlotRequest, stamp: SessionStamp | None) -> None:
        # `ordered` keeps the node from retrying: it would take `PutResultsDiffer` for a refusal without effect.
        built = Request(None, self._puts, SHARD_WIDE, request.deadline_ns, request.delivery.shard, stamp, ordered=True)
        context.submit(self, request, built)

    def on_reply(self, context: SenderContext, request: SlotRequest, reply: Reply) -> None:
        result = reply.result
        if isinstance(result, PutManyResult):
            replies, failure = [OK] * result.count, result.failure
            for at in result.refused:
                assert failure is not None, "puts with a session are refused in part only for a quota"
                replies[at] = encode(context.quota_error(request, failure.message), 2)
            self._on_applied(context, request, replies)
        else:
            error = failure_of(reply)
            self._on_failed(context, request, None if isinstance(error, PutResultsDiffer) else error)

    def _on_applied(self, context: SenderContext, request: SlotRequest, replies: list[bytes]) -> None:
        """Passes each put its reply."""
        raise NotImplementedError

    def _on_failed(self, context: SenderContext, request: SlotRequest, error: RaftCacheError | None) -> None:
        """Handles a failed `PutMany`. `error` applies to all puts, or is None if their results differ. In that case
        each put must be resent under its own sequence number, so that the session returns that put's result.
        """
        raise NotImplementedError


class GroupedPuts(_PutManySender):
    """Sends the puts of several requests as one `PutMany`, with the first request's deadline and session stamp. If that
    fails, each request is retried separately through its own sender.
    """

    def __init__(self) -> None:
        super().__init__()
        self.requests: list[SlotRequest] = []
        self._size = 0

    def maybe_add(self, request: SlotRequest, put: Put) -> bool:
        """Adds `request` with its `put` if it fits the group, and returns whether it did. The first always fits."""
        epoch, size = request.delivery.namespaces_epoch, self._size + request.delivery.size
        if self.requests and (epoch != self.requests[0].delivery.namespaces_epoch or size > SHARE_BYTES):
            return False
        if not self._maybe_append(put):
            return False
        self.requests.append(request)
        self._size = size
        return True

    def _on_applied(self, context: SenderContext, request: SlotRequest, replies: list[bytes]) -> None:
        for at, each in enumerate(self.requests):
            context.succeed(each, [replies[at]])

    def _on_failed(self, context: SenderContext, request: SlotRequest, error: RaftCacheError | None) -> None:
        for each in self.requests:
            context.on_error(each, error or OutcomeUnknown("the result of the write is not available"))


class MergedPuts(_PutManySender):
    """Sends one client's consecutive plain puts, the `parts`. They are retried together, which keeps their order."""

    def __init__(self, parts: list[SlotRequest]) -> None:
        super().__init__()
        self._parts = parts

    def prepare(self, request: SlotRequest, limits: LimitsSection) -> bool:
        if self._puts.keys:
            # The node may still hold the operation of the previous attempt.
            self._puts = PutMany([], [], 0, 0)
        for part in self._parts:
            put = _plain_put(_part_operation(part, request.delivery.namespace)) if part.writes else None
            if put is None or not self._maybe_append(put):
                return False
        request.delivery.size, request.delivery.small_reply = self._puts.request_bytes(), True
        return len(self._parts) <= limits.session_window

    def sequence_count(self) -> int:
        return len(self._parts)

    def _on_applied(self, context: SenderContext, request: SlotRequest, replies: list[bytes]) -> None:
        context.succeed(request, replies)

    def _on_failed(self, context: SenderContext, request: SlotRequest, error: RaftCacheError | None) -> None:
        if error is not None:
            context.on_error(request, error)
            return
        request.continue_in_doubt_as(self._parts)
        for part in self._parts:
            part.delivery.operation = _fast_path_operation(part, request.delivery.namespace)


class LeaderCallSender(Sender):
    """Sends a request's commands as a leader call. `watch_versions` are the version tags that WATCH has noted."""

    def __init__(self, watch_versions: list[bytes]) -> None:
        self._watch_versions = watch_versions

    def prepare(self, request: SlotRequest, limits: LimitsSection) -> bool:
        if request.writes:
            request.delivery.size, request.delivery.small_reply = request.memory(), False
        return True

    def send(self, context: SenderContext, request: SlotRequest, stamp: SessionStamp | None) -> None:
        context.call_leader(request, self.build_call(context, request, request.deadline_ns, stamp))

    def build_call(
        self, context: SenderContext, request: SlotRequest, deadline_ns: int, stamp: SessionStamp | None
    ) -> LeaderCall:
        client = request.client
        return LeaderCall(
            request.delivery.shard,
            request.delivery.slot,
            request.delivery.namespace,
            request.delivery.namespaces_epoch,
            client.protocol,
            request.delivery.in_doubt,
            stamp,
            self._watch_versions,
            request.commands,
            SEVERAL_SENDERS if request.is_combined() else hash((context.env.node_id, client.id)) & 0xFFFF_FFFF,
            request.origin.user,
            request.origin.script_rights,
            size=request.memory(),
            waiter=request.waiter_id(),
            part_starts=request.part_starts(),
            deadline_ns=deadline_ns,
            wants_keys=bool(context.tracking) and context.tracker.wants_used_keys(client, request.commands),
        )

    def on_response(self, context: SenderContext, request: SlotRequest, response: bytes) -> None:
        """Completes `request` with the leader's encoded `LeaderResult`."""
        if request.must_drop_reply(len(response)):
            context.on_error(request, MemoryShort(NO_REPLY_MEMORY))
            return
        context.record_reply_size(request, len(response))
        result = decode_leader_result(response)
        if result.refusal:
            request.delivery.in_doubt = False
            context.on_error(request, refusal(result.refusal.decode("utf-8", "surrogateescape")))
            return
        if result.lacks_replies:
            context.fail(
                request,
                OutcomeUnknown(
                    "the command was executed, but its reply was lost and was too large to be cached for a retry"
                ),
            )
            return
        context.env.stats.count_lookups(request.delivery.namespace, hits=result.hits, misses=result.misses)
        if result.forbidden:
            context.env.gateway.authorizer.deny(request.client.connection.login, "redis.eval", result.forbidden)
        if result.flushed_ms:
            access, namespace = request.client.access, request.origin.database
            in_multi = any(keyword(arguments[0]) == b"FLUSHDB" for arguments in request.commands)
            command, place = ("FLUSHDB", "") if in_multi else ("script", ", in a script")
            access.report_removal("namespace_flushed", command, [namespace], result.flushed_ms)
            access.record_change("redis.flushdb", f"namespace {namespace}{place}", None)
        if result.messages:
            request.on_messages(result.messages, result.message_positions)
        if context.tracking and result.ttl_ms:
            context.tracker.on_ttl_read(request.client, request.origin.database, request.commands, result.ttl_ms)
        if context.tracking:
            context.tracker.on_keys_used(request.client, request.origin.database, request.commands, result.used_keys)
        if result.wait_hint is not None:
            request.on_wait_hint(result.wait_hint)
        context.succeed(request, result.replies)
        if result.messages:
            # Waiting for the connection's turn would reorder the messages of different clients' scripts.
            ordering.resume_waiting(request.client, context.services, only_messages=True)

    def is_session_result(self, request: SlotRequest, error: RaftCacheError) -> bool:
        # A leader call that is repeated gets these errors only as its result in the session.
        return isinstance(error, NamespaceChanged) or (
            request.is_blocking() and isinstance(error, (QuotaExceeded, NamespaceNotFound))
        )


_FAST_PATH_SENDER: Final[Sender] = FastPathSender(may_group=True)
_UNGROUPED_SENDER: Final[Sender] = FastPathSender(may_group=False)
LEADER_CALL_SENDER: Final[LeaderCallSender] = LeaderCallSender([])


def use_fast_path(request: SlotRequest, fast_path: FastPath | None) -> None:
    """Makes `request` use `fast_path` for its only command, or a leader call if `fast_path` is None."""
    request.fast_path = fast_path
    request.sender = LEADER_CALL_SENDER if fast_path is None else _FAST_PATH_SENDER


def fall_back(request: SlotRequest) -> None:
    """Makes `request` use a leader call from now on."""
    assert request.delivery.session is None, f"the write still holds sequence number {request.delivery.sequence}"
    use_fast_path(request, None)


def error_in(reply: Reply) -> RaftCacheError:
    """Returns the error of a reply that must be a failure."""
    error = failure_of(reply)
    assert error is not None, f"{type(reply.result).__name__} is not an error"
    return error


def _fast_path_operation(request: SlotRequest, namespace: int) -> KeyOperation | None:
    """Returns the fast-path operation for `request` in `namespace`, or None if it has none. Raises: `CommandError`."""
    fast_path = request.fast_path
    operation = None if fast_path is None else fast_path.operation(request.commands[0])
    if operation is not None:
        operation.namespace = namespace  # type: ignore[misc] # a field of each subclass
    return operation


def _part_operation(part: SlotRequest, namespace: int) -> KeyOperation | None:
    """Like `_fast_path_operation`, but an invalid command gets None too, so that the leader reports its error."""
    try:
        return _fast_path_operation(part, namespace)
    except CommandError:
        return None


def _plain_put(operation: KeyOperation | None) -> Put | None:
    """Returns `operation` if a `PutMany` can express it, and otherwise None."""
    return operation if isinstance(operation, Put) and operation.is_plain() else None


def _fast_path_reply(context: SenderContext, request: SlotRequest, result: Result) -> bytes:
    """Returns the encoded reply for a fast path's `result`, and reports its lookup to statistics and tracking."""
    fast_path, operation = request.fast_path, request.delivery.operation
    assert fast_path is not None, "the command has no fast path"
    assert operation is not None, "the request is not prepared"
    context.env.stats.count_lookup(operation, result)
    if context.tracking and isinstance(result, GetResult) and result.entry is not None and result.entry.ttl_ms:
        context.tracker.on_ttl_read(request.client, request.origin.database, request.commands, result.entry.ttl_ms)
    return encode(fast_path.reply(operation, result), request.client.protocol)
