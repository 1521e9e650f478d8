"""Keeps the responses of batches and transactions within the size that their caller accepts.

gRPC clients accept messages of up to 4 MiB by default. A larger one fails in their library with RESOURCE_EXHAUSTED,
even if its writes took effect. So each result that does not fit is replaced by an error, and the others arrive. A
client that accepts more says so in its metadata.
"""

from io import BytesIO
from typing import Final

from raftcache.errors import OutcomeUnknown, Overloaded, RaftCacheError
from raftcache.gateway.caller import Peer
from raftcache.gateway.grpc.kv.convert import add_result, encode_response, fill_header
from raftcache.gateway.grpc.server.status import fill_detail
from raftcache.gateway.routes import LeaderHints
from raftcache.net.http2.grpc_wire import REPLY_BYTES_FIELD
from raftcache.shard.request import Reply
from raftcache.statemachine.operations import Transaction, TransactionResult, value_bytes
from raftcache.v1 import kv_pb2

RESPONSE_BYTES_DEFAULT: Final = 4 << 20
"""The size of the largest message that gRPC client libraries accept by default."""
SERIALISED_AT_ONCE_BYTES: Final = RESPONSE_BYTES_DEFAULT // 2
"""Results are serialised together until their values total this many bytes, and one by one beyond that. The protobuf
library copies a message several times to serialise it, and each copy into fresh memory takes a millisecond per MiB.
"""
_FIELD: Final = REPLY_BYTES_FIELD.decode()


def response_bytes_max(peer: Peer) -> int:
    """Returns the size of the largest response that the caller accepts, which is at least gRPC's default."""
    metadata = peer.metadata
    asked = str(metadata.get(_FIELD, ""))
    if asked.isdecimal() and len(asked) <= 20:  # enough for 64 bits; `int` refuses very long numbers
        return max(int(asked), RESPONSE_BYTES_DEFAULT)
    return RESPONSE_BYTES_DEFAULT


def encode_transaction_response(
    transaction: Transaction, reply: Reply, hints: LeaderHints, peer: Peer, *, values_max: int
) -> bytes:
    """Returns the serialised `TransactionResponse`, with an error in place of each result that exceeds the size that
    the caller accepts.

    The values in the response are also limited to `values_max` bytes, like those of a batch. Large results are
    serialised one by one, and those that do not fit are never copied, because they may add up to 32 MiB.
    """
    result = reply.result
    assert isinstance(result, TransactionResult), f"a Transaction has the result {result}"
    if value_bytes(result) <= SERIALISED_AT_ONCE_BYTES:
        return encode_response(transaction, reply, hints)
    bytes_max, setting = response_bytes_max(peer), ""
    if value_bytes(result) > values_max and bytes_max > values_max:
        bytes_max, setting = values_max, "limits.batch_reply_bytes_max"
    head, error = kv_pb2.TransactionResponse(succeeded=result.succeeded), kv_pb2.TransactionResponse()
    fill_header(head.header, reply, result.revision, hints)
    # The reads of a transaction belong to its writes: their errors must not claim that nothing took effect.
    fill_detail(error.results.add().error, result_too_large(reads=False, bytes_max=bytes_max, setting=setting))
    # Concatenated protobuf messages parse as one message.
    output, placeholder = BytesIO(), error.SerializeToString()  # Unlike a list of parts, it is not copied at the end.
    free_bytes = bytes_max - output.write(head.SerializeToString()) - len(result.results) * len(placeholder)
    branch = transaction.then if result.succeeded else transaction.otherwise
    for operation, outcome in zip(branch, result.results, strict=True):
        free_bytes += len(placeholder)
        part = placeholder
        if value_bytes(outcome) < free_bytes:
            one = kv_pb2.TransactionResponse()
            add_result(one, operation, outcome)
            part = one.SerializeToString()
        free_bytes -= output.write(part if len(part) <= free_bytes else placeholder)
    return output.getvalue()


def encode_within_limit(
    response: kv_pb2.BatchResponse | kv_pb2.PipelineResponse, serialised: dict[int, bytes], bytes_max: int
) -> bytes:
    """Serialises `response` into at most `bytes_max` bytes. Results are replaced by errors, last first, until it fits.

    `serialised` maps positions to results that are already encoded, each as a response with that single result. They
    replace the results at those positions in `response`.
    """
    if not serialised:
        data: bytes = response.SerializeToString()
        if len(data) <= bytes_max:
            return data
    message_type, results = type(response), response.results
    parts = [
        serialised.get(at) or message_type(results=[result]).SerializeToString() for at, result in enumerate(results)
    ]
    head = b""
    if isinstance(response, kv_pb2.PipelineResponse):
        head = kv_pb2.PipelineResponse(request_id=response.request_id).SerializeToString()
    excess = len(head) + sum(map(len, parts)) - bytes_max
    for at in reversed(range(len(parts))):
        if excess <= 0:
            break
        error = message_type()
        fill_detail(error.results.add().error, result_too_large(reads=results[at].HasField("get"), bytes_max=bytes_max))
        if (saved := len(parts[at]) - error.ByteSize()) > 0:
            parts[at] = error.SerializeToString()
            excess -= saved
    # Concatenated protobuf messages parse as one message.
    return b"".join([head, *parts])


def result_too_large(*, reads: bool, bytes_max: int, setting: str = "") -> RaftCacheError:
    """Returns the error that replaces a result which does not fit into a response of `bytes_max` bytes.

    With `reads` it is `Overloaded`, which may be retried. Otherwise it is `OutcomeUnknown`, because the write took
    effect. `setting` names the server's limit that was hit; if it is empty, the limit is the client's.
    """
    if setting == "limits.in_flight_bytes_max":
        limit = f"the values in all responses of this node are limited to {bytes_max} bytes"
    elif setting:
        limit = f"the values in a response are limited by {setting}, {bytes_max} bytes"
    else:
        limit = f"this client accepts responses of up to {bytes_max} bytes, unless it sends a higher {_FIELD} in its metadata"
    facts = {"setting": setting or _FIELD, "limit": str(bytes_max)}
    if reads:
        return Overloaded(f"{limit}: read this key in a separate request", metadata=facts)
    return OutcomeUnknown(
        f"the operation was carried out, but its result does not fit in the response: {limit}. If you use a session, "
        "resend the operation with the same sequence number; otherwise, read the key",
        metadata=facts,
    )
