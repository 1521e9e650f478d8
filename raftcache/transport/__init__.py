"""Carries Raft messages, RPCs and snapshots between nodes, as checksummed frames over TCP (with TLS where configured).

Each node dials one connection, a *link*, to every other node, so a pair of nodes has one connection per direction.
Every queue is bounded: when it is full, Raft messages are dropped and requests are refused.

- `network`: `PeerNetwork`, the interface that the rest of the node uses. Start here.
- `outbound`: the link that this node dials to one peer, with its backoff and pings.
- `inbound`: the listening socket, and the connections that peers have dialed.
- `snapshots`: sends and receives snapshots, each on a connection of its own.
- `local_node`: the identity, settings and callbacks that all connections of this node share.
- `connection`: one asyncio connection, with flow control in both directions.
- `local_users`: refuses the machine's other users on a connection without TLS.
- `outbox`: the send queues of one connection, and their priorities.
- `requests`: the wire format of RPC requests and responses, and the table of requests in flight.
- `handshake`: the first exchange on a connection, which refuses other clusters and stale copies of a node.
- `codec`: the wire format of Raft messages.
- `frames`: splits a byte stream into checksummed frames.
"""
