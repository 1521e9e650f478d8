"""Carries a client's calls and streams to the nodes, by gRPC over the HTTP/2 of `raftcache.net.http2`. A transport never
retries: it reports the outcome of each call, and whether the node can have received it.

For threads:

- `blocking_transport`: the transport of `Client` and of the admin commands. It makes calls in the caller's thread.
- `blocking_pool`: the connections to one endpoint.
- `blocking_connection`: one connection on a non-blocking socket.

For asyncio:

- `async_transport`: the transport of `AsyncClient`.
- `asyncio_channel`: the connections to each endpoint.
- `asyncio_connection`: one connection on an event loop.
- `asyncio_stream`: a bidirectional stream that tasks await.
- `deadlines`: times out calls.

Shared by both:

- `connection_state`: the calls on one connection, and the PINGs that detect a dead one. It does no I/O.
- `exchange`: one gRPC call on one HTTP/2 stream.
- `stream_state`: the messages of one bidirectional stream.
- `reconnect`: the backoff between attempts to connect.
- `tls`: loads and reloads the client's certificates.
"""
