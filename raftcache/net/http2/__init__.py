"""HTTP/2 (RFC 9113) and gRPC framing for servers and clients. Bytes go in and events come out; there are no sockets,
clocks or tasks.

The gRPC server and the Python client both use it instead of grpcio, which costs 30 to 40 times as much CPU time per
call. In this package a *head* is the header list that begins a request or a response.

- `connection`: the state machine that both ends share, which turns received frames into events.
- `server`: the server's end of a connection.
- `client`: the client's end of a connection.
- `stream`: the state of one stream, and the events.
- `sender`: outgoing frames and flow control.
- `frames`: frame constants and encoders.
- `headers`: validation of header lists.
- `flood_limits`: rate limits for frames that an attacker can send cheaply.
- `errors`: error codes and protocol violations.
- `hpack`: header compression (RFC 7541).
- `hpack_static`: HPACK's static table.
- `huffman`: HPACK's Huffman code.
- `grpc_timeout`: the header that carries a call's deadline.
- `grpc_wire`: gRPC's request headers, message framing and statuses.
- `grpc_client`: the parts of gRPC that only a client needs.
"""
