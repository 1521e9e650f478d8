"""Peers, clients and servers that a test controls frame by frame.

- `admin_port`: an admin port in the test's own process, and a client that writes raw HTTP to it.
- `peers`: real peer networks on loopback, and a peer that a test drives by hand.
- `snapshots`: the sending and the receiving end of a snapshot transfer.
- `raft_messages`: encodes Raft messages as nodes send them.
- `message_strategies`: Hypothesis strategies for Raft messages.
- `raw_http2_client`: an HTTP/2 client that can send invalid frames.
- `raw_http2_node`: an HTTP/2 server that misbehaves on request.
- `grpc_errors`: decodes the error details of a failed gRPC call.
- `certificates`: a certificate authority for tests.
- `unreachable`: a port on which connection attempts hang.
"""
