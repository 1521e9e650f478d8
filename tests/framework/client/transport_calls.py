"""Single calls through a transport of the client, and what became of them."""

from typing import Any

from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.steps import ClientCall
from raftcache.client.model.ops import UnaryMethod
from raftcache.client.model.options import ClientOptions
from raftcache.v1 import kv_pb2

METHOD = UnaryMethod("/raftcache.v1.KvService/Get", bytes)
"""Responses are bytes here."""
TIMEOUT_SECONDS = 30.0


def call(endpoint: str, *, seconds: float = TIMEOUT_SECONDS, key: bytes = b"k") -> ClientCall:
    """A request."""
    return ClientCall(endpoint, METHOD, kv_pb2.GetRequest(key=key), seconds)


OPTIONS = ClientOptions(endpoints=("a:1",))


def outcome(failure: Any) -> tuple[bool, bool]:
    """Whether it is definite, and worth another attempt."""
    assert isinstance(failure, CallFailure), failure
    return failure.definite, failure.retryable


NO_EFFECT, WHO_KNOWS = (True, True), (False, True)
