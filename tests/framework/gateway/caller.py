"""Calls a gateway's gRPC methods directly, without a server between them."""

from google.protobuf.message import Message

from raftcache.auth.login import Login
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.kv.service import KvService
from raftcache.gateway.grpc.server.handlers import ErrorStatus
from raftcache.v1 import kv_pb2, shard_map_pb2
from tests.framework.gateway.memory_node import CollectingSink, MemoryNode, call_of
from tests.framework.network.grpc_errors import details_of

REPLIES: dict[str, type[Message]] = {
    "Get": kv_pb2.GetResponse,
    "Put": kv_pb2.PutResponse,
    "Delete": kv_pb2.DeleteResponse,
    "CompareAndSwap": kv_pb2.CompareAndSwapResponse,
    "Increment": kv_pb2.IncrementResponse,
    "Scan": kv_pb2.ScanResponse,
    "DeleteRange": kv_pb2.DeleteRangeResponse,
    "RandomKey": kv_pb2.RandomKeyResponse,
    "Transaction": kv_pb2.TransactionResponse,
    "OpenSession": kv_pb2.OpenSessionResponse,
    "CloseSession": kv_pb2.CloseSessionResponse,
    "Batch": kv_pb2.BatchResponse,
    "ShardMap": shard_map_pb2.ShardMapResponse,
}


class Caller:
    """Calls the key-value service synchronously. That works because a `MemoryNode` responds at once."""

    def __init__(self, node: MemoryNode, gateway: Gateway | None = None, login: Login | None = None) -> None:
        self.login = login
        self.node = node
        self.sink = CollectingSink()
        self.submit = KvService(gateway or node.gateway()).attach(self.sink)

    def answer(self, method: str, request: Message | bytes, **options: int) -> bytes | ErrorStatus:
        data = request if isinstance(request, bytes) else request.SerializeToString()
        token = len(self.sink.answers)
        self.submit([call_of(method, data, token, login=self.login, **options)])
        return self.sink.answers[token]

    def refused(self, method: str, request: Message | bytes, **options: int) -> str:
        """Makes a call that must fail, and returns the error's reason."""
        answer = self.answer(method, request, **options)
        assert isinstance(answer, ErrorStatus), f"{method} was answered"
        reason: str = details_of(answer.details)[1]["ErrorInfo"].reason  # type: ignore[attr-defined]
        return reason

    def reply(self, method: str, request: Message) -> Message:
        answer = self.answer(method, request)
        assert isinstance(answer, bytes), f"{method} was refused: {answer}"
        return REPLIES[method].FromString(answer)

    def get(self, key: bytes) -> kv_pb2.GetResponse:
        reply = self.reply("Get", kv_pb2.GetRequest(key=key))
        assert isinstance(reply, kv_pb2.GetResponse)
        return reply

    def put(self, key: bytes, value: bytes, **fields: object) -> kv_pb2.PutResponse:
        reply = self.reply("Put", kv_pb2.PutRequest(key=key, value=value, **fields))  # type: ignore[arg-type]
        assert isinstance(reply, kv_pb2.PutResponse)
        return reply

    def batch(self, *operations: kv_pb2.Operation) -> list[kv_pb2.OperationResult]:
        reply = self.reply("Batch", kv_pb2.BatchRequest(operations=operations))
        assert isinstance(reply, kv_pb2.BatchResponse)
        return list(reply.results)


def put_item(key: bytes, value: bytes) -> kv_pb2.Operation:
    return kv_pb2.Operation(put=kv_pb2.PutRequest(key=key, value=value))


def get_item(key: bytes) -> kv_pb2.Operation:
    return kv_pb2.Operation(get=kv_pb2.GetRequest(key=key))


def pages_of(caller: Caller, **fields: object) -> list[kv_pb2.ScanResponse]:
    """Runs a scan to its end, and returns all pages."""
    pages: list[kv_pb2.ScanResponse] = []
    token = b""
    while not pages or token:
        reply = caller.reply("Scan", kv_pb2.ScanRequest(page_token=token, **fields))  # type: ignore[arg-type]
        assert isinstance(reply, kv_pb2.ScanResponse)
        pages.append(reply)
        token = reply.next_page_token
        assert len(pages) <= 1_000, "the scan does not get on"
    return pages


def keys_in(pages: list[kv_pb2.ScanResponse]) -> list[bytes]:
    return [entry.key for page in pages for entry in page.entries]
