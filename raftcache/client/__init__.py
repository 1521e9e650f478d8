"""The Python client: routing, retries and exactly-once writes over gRPC.

    caller ──► Client | AsyncClient        the methods
                  │ a flow: a generator that makes every decision of a call, without I/O
                  ▼
               SyncDriver | AsyncDriver    run the flow's steps in the caller's thread | task
                  │ calls
                  ▼
               transport                   connections to the nodes

- `sync_client`: `Client`, for threads.
- `async_client`: `AsyncClient`, for asyncio.
- `methods`: the methods of both clients and both pipelines, generated from `model.ops` and `flows.calls`.
- `sync_driver`: runs flows in a thread.
- `async_driver`: runs flows in an asyncio task.
- `pipelines`: `Pipeline` and `AsyncPipeline`, which send many operations in the background.
- `pipeline_futures`: their futures, which keep track of the failures that nobody has looked at.
- `watch`: `Watch` and `AsyncWatch`, which yield the changes of keys.
- `watch_stream`: the stream behind a watch, which reconnects and resumes.
- `lock_contexts`: the `with` blocks and decorators of leases, locks and elections.
- `refresh_workers`: the threads and tasks in which `@cached` recomputes results in the background.
- `caching`: the `@cached` decorator, built on both clients.
- `local_cache`: the copies of hot keys from which a client with a `Cache` answers reads.
- `transport`: the connections to the nodes.
- `flows`: routing, retries, sessions, batches and leases, written once for both clients.
- `model`: operations, conditions, results, errors and options.

Rules of this package:
- it imports protobuf and googleapis-common-protos, but not grpcio, and nothing of the server;
- a flow decides and never waits. A driver waits and never decides. A transport reports the outcome of a call, and
  whether the node can have received it;
- a write whose outcome is unknown raises `AmbiguousResult`. It is never reported as a failure or as a success.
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
    """Returns an exported name from `raftcache`, imported on first use so that importing one module of this package
    does not load the others.
    """
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import raftcache

    return getattr(raftcache, name)
