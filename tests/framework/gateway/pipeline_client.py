"""The client end of a `Pipeline` stream to a gateway, without a server between them."""

from raftcache.auth.login import Login
from raftcache.gateway.caller import NO_DEADLINE
from raftcache.gateway.gateway import Gateway, GatewaySettings
from raftcache.gateway.grpc.kv.pipeline import PipelineStream
from raftcache.gateway.grpc.kv.service import KvService
from raftcache.gateway.grpc.server.handlers import ErrorStatus
from raftcache.v1 import kv_pb2
from tests.framework.gateway.memory_node import MemoryNode, call_of

SETTINGS = GatewaySettings(
    pipeline_batches_max=3,
    pipeline_operations_max=20,
    pipeline_bytes_max=20_000,
)


class Client:
    """Plays both the gRPC server and the client of one `Pipeline` stream, and records the responses."""

    def __init__(
        self,
        node: MemoryNode,
        *,
        gateway: Gateway | None = None,
        deadline_ns: int = NO_DEADLINE,
        login: Login | None = None,
    ) -> None:
        self.node = node
        self.received: list[kv_pb2.PipelineResponse] = []
        self.ends: list[ErrorStatus | None] = []
        self.resumed = 0
        self.reads = True
        """Whether the client reads its responses. If not, they count as unsent."""
        self.stream: PipelineStream = KvService(
            gateway or node.gateway(SETTINGS, batch_operations_max=10, batch_bytes_max=10_000)
        ).open(call_of("Pipeline", b"", deadline_ns=deadline_ns, login=login), self)

    def send(self, messages: list[bytes]) -> None:
        assert not self.ends, "nothing is sent behind the end"
        self.received += [kv_pb2.PipelineResponse.FromString(message) for message in messages]
        if self.reads:
            self.stream.sent(len(messages))

    def finish(self, refusal: ErrorStatus | None) -> None:
        self.ends.append(refusal)

    def resume(self) -> None:
        assert self.stream.reading
        self.resumed += 1

    def request(self, number: int, *operations: kv_pb2.Operation, timeout_ms: int = 0) -> None:
        message = kv_pb2.PipelineRequest(request_id=number, operations=operations, timeout_ms=timeout_ms)
        self.stream.receive([message.SerializeToString()])

    @property
    def answered(self) -> list[int]:
        return [response.request_id for response in self.received]
