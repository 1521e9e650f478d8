"""Typed requests and responses between nodes.

An RPC is declared once, served by one handler on each node, and called by node id:

    FIND_LEADER = Rpc(6, ShardId, NodeId | None, timeout_ms=1000)

    env.rpc.serve(FIND_LEADER, registry.known_leader)
    env.rpc.call(node, FIND_LEADER, shard, on_response)      # gets a NodeId, None, or a RaftCacheError

- `declaration`: `Rpc`, which binds a number to its types and timeout, and encodes them.
- `endpoint`: `RpcEndpoint`, through which a node calls and serves RPCs.
- `messages`: the RPCs that the parts of `shard` serve. Higher layers declare theirs beside their handlers.
- `bootstrap`: the RPCs that identify a node and make it a member, which need no common cluster.

Raft messages and snapshots are not RPCs: they have frames of their own (`transport`).
"""
