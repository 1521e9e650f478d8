"""Networking that the client, the gateways and the transport between nodes share. Nothing here knows about keys, shards
or Raft.

- `addresses`: parses and formats `host:port`.
- `kernel`: the id by which processes recognize that they share a machine.
- `dial`: opens a TCP connection to a name that may have several addresses.
- `tls`: loads and checks certificate files, and builds the TLS contexts of the client port and the peer port.
- `certificate_names`: reads from a certificate whether it stands for a node or for a user.
- `tls_server`: accepts TLS connections, limits concurrent handshakes, and reports the failed ones.
- `tls_alerts`: makes a failed TLS handshake tell the other side why it failed.
- `leftover_input`: reads what a client has sent before its connection ended.
- `http2`: HTTP/2 and gRPC framing for servers and clients, without I/O.
"""
