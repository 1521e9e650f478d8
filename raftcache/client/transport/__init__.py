"""The transports, which carry a client's calls and streams to the nodes. A transport never retries: it reports the
outcome of each call, and whether the node can have received it.

- `async_transport`: the transport for asyncio, which sends calls on `channels`.
- `channels`: the interface of connections and streams on an event loop.
- `grpcio_transport`: the transports of `transport="grpcio"`, for threads and asyncio.
- `grpcio_pool`: the pool of grpcio channels.
- `http2`: the default transport, which is this project's own gRPC over HTTP/2.
"""
