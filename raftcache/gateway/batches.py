"""Batches: many operations in one message, each with a result of its own. Serves `Batch` and `Pipeline`.

Rules of this file:
- an operation that is refused here gets its error in its place and does not hold up the others;
- the node gets one list of requests per turn, from however many batches;
- answers are bounded. A result beyond the bound is replaced by an error, never cut off;
- a batch is complete when every operation has its result. Only then is its owner told.
"""

from collections.abc import Callable

from raftcache.edge.handlers import Peer
from raftcache.errors import RaftCacheError
from raftcache.gateway.errors import fill_detail
from raftcache.gateway.gateway import Gateway, too_much_unfinished
from raftcache.gateway.order import SlotOrder
from raftcache.gateway.replies import fitted, left_out
from raftcache.gateway.translation import decode, fill_result, translation_of
from raftcache.ids import Slot
from raftcache.kv.operations import Operation, value_bytes
from raftcache.node.api import Reply
from raftcache.v1 import kv_pb2


class Batch:
    """One batch in flight."""

    __slots__ = ("bytes", "operations", "remaining", "reply_bytes", "reply_bytes_max", "response")

    def __init__(
        self,
        response: kv_pb2.BatchResponse | kv_pb2.PipelineResponse,
        operations: int,
        size: int,
        reply_bytes_max: int,
    ) -> None:
        self.response = response
        """Filled as results come; complete when `remaining` is 0."""
        self.operations = operations
        """How many it has."""
        self.remaining = 0
        """Operations without a result."""
        self.bytes = size
        """Of the request."""
        self.reply_bytes = 0
        """Of the values in `response`."""
        self.reply_bytes_max = reply_bytes_max
        """The largest answer that the caller receives."""

    def encoded(self) -> bytes:
        """The complete answer."""
        return fitted(self.response, self.reply_bytes_max)


_Token = tuple[Batch, kv_pb2.OperationResult, Operation, Slot]
"""The token of a request: where its result goes, and the operation."""


class BatchRunner:
    """Runs the batches of one stream, or the one batch of a unary call, in order by slot. Is a `ReplySink`."""

    __slots__ = ("_gateway", "_on_complete", "_order", "_peer", "_stopped", "unfinished_bytes")

    def __init__(self, gateway: Gateway, peer: Peer, on_complete: Callable[[list[Batch]], None]) -> None:
        self._gateway = gateway
        self._peer = peer
        self._on_complete = on_complete
        self._order = SlotOrder()
        self._stopped = False
        self.unfinished_bytes = 0
        """Bytes of values in incomplete answers."""

    def add(self, batch: Batch, sent: kv_pb2.BatchRequest | kv_pb2.PipelineRequest, deadline_ns: int) -> None:
        """Checks and queues a batch; `flush` hands it over. Every operation gets a result or a request."""
        gateway, peer, admit, results = self._gateway, self._peer, self._order.admit, batch.response.results
        namespace = sent.namespace
        for item in sent.operations:
            result = results.add()
            try:
                translation, message = translation_of(item)
                decoded = decode(translation, message, gateway.routes, namespace)
                request = gateway.request(peer, translation.method, decoded, deadline_ns)
            except RaftCacheError as error:
                fill_detail(result.error, error)
                continue
            token: _Token = (batch, result, request.operation, request.slot)
            request.token = token
            admit(request)
            batch.remaining += 1

    def flush(self) -> None:
        """Hands the requests that are ready to the node."""
        ready = self._order.take_ready()
        if ready:
            self._gateway.node.submit(ready, self)

    def deliver(self, replies: list[Reply]) -> None:
        """Takes the node's replies; tells the owner of batches that are complete by them."""
        if self._stopped:
            return
        complete: list[Batch] = []
        answered, hints = self._order.answered, self._gateway.routes.hint
        setting_max = self._gateway.settings.batch_reply_bytes_max
        unfinished, unfinished_max = self._gateway.unfinished, self._gateway.settings.unfinished_bytes_max
        for reply in replies:
            batch, result, operation, slot = _token_of(reply)
            size = 0 if isinstance(reply.result, RaftCacheError) else value_bytes(reply.result)
            if size and batch.reply_bytes + size > min(setting_max, batch.reply_bytes_max):
                by_setting = batch.reply_bytes + size > setting_max
                too_large = left_out(
                    reads=not operation.writes(),
                    bytes_max=setting_max if by_setting else batch.reply_bytes_max,
                    setting="limits.batch_reply_bytes_max" if by_setting else "",
                )
                fill_detail(result.error, too_large, reply.shard)
            elif size and unfinished.bytes + size > unfinished_max and not operation.writes():
                fill_detail(result.error, too_much_unfinished("key", unfinished_max), reply.shard)
            else:
                batch.reply_bytes += size
                unfinished.bytes += size
                self.unfinished_bytes += size
                fill_result(result, operation, reply, hints)
            answered(slot)
            batch.remaining -= 1
            if not batch.remaining:
                unfinished.bytes -= batch.reply_bytes
                self.unfinished_bytes -= batch.reply_bytes
                complete.append(batch)
        self.flush()
        if complete:
            self._on_complete(complete)

    def stop(self) -> None:
        """The caller is gone: waiting requests are dropped, and so are late replies."""
        self._stopped = True
        self._gateway.unfinished.bytes -= self.unfinished_bytes
        self.unfinished_bytes = 0
        self._order.forget_waiting()


def _token_of(reply: Reply) -> _Token:
    token = reply.token
    assert isinstance(token, tuple), f"the token of a batch's request came back as {token!r}"
    return token
