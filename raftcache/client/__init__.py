"""The Python client: routing, retries and exactly-once writes over gRPC.

    caller ──► Client | AsyncClient                 methods: said once, in `ops` and `calls`; written out in `methods`
                  │ a flow
                  ▼
               flows, batch                         every decision: sans-IO, one copy for both
                  │ steps: ClientCall, Together, Pause, WaitFor
                  ▼
               sync_driver | async_driver           a thread or a task that waits
                  │ calls
                  ▼
               blocking_transport | async_transport bytes, in the caller's thread | on its event loop
                  │
                  ▼
               blocking_pool | http2_channel        connections, which share `connection_state`, `stream_state` and `reconnect`

`grpcio_transport` takes the place of the last two rows where gRPC's library is asked for. Pipelines (`pipelines`, `pipeline_state`)
and watches (`watch`, `watch_stream`) each have a stream on the same connections.

Rules of this package:
- it imports protobuf and googleapis-common-protos, grpcio where it is used, and nothing of the server;
- a flow decides and never waits; a driver waits and never decides; a transport says what became of a call, and how certainly;
- an outcome that is not known is reported as unknown (`AmbiguousResult`), never as a failure and never as a success.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftcache.client.async_client import AsyncClient
    from raftcache.client.model.errors import AmbiguousResult, ClientClosed, ConditionFailed, DeadlineExceeded
    from raftcache.client.model.options import Tls
    from raftcache.client.model.results import CasResult, DeleteResult, Entry, PutResult, TxnResult
    from raftcache.client.sync_client import Client

__all__ = [
    "AmbiguousResult",
    "AsyncClient",
    "CasResult",
    "Client",
    "ClientClosed",
    "ConditionFailed",
    "DeadlineExceeded",
    "DeleteResult",
    "Entry",
    "PutResult",
    "Tls",
    "TxnResult",
]


def __getattr__(name: str) -> object:
    """The same objects as `raftcache` has, and as late: a module of this package costs nobody the others."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import raftcache

    return getattr(raftcache, name)
