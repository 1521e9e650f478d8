"""The transports, which carry a client's calls and streams to the nodes. A transport never retries: it reports the
outcome of each call, and whether the node can have received it.

- `http2`: this project's own gRPC over HTTP/2, with the transport of `Client` and of the admin commands.
- `async_transport`: the transport of `AsyncClient`, on top of `http2`.
"""
