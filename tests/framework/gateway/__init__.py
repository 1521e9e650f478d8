"""Gateways over nodes that run in the test's own process.

- `memory_node`: a fake node with real state machines, but no log and no network.
- `caller`: calls a gateway's unary gRPC methods directly.
- `payloads`: small RESTORE payloads that expand to large values.
- `pipeline_client`: the client end of a `Pipeline` stream, without a server.
- `grpc_server`: a real gRPC server over the fake node, on a loopback port.
- `redis_servers`: Redis servers on an in-process cluster, in simulated time.
- `split_servers`: those servers on a cluster whose shard tests split.
- `tracking`: a client of those servers that has a client-side cache.
- `blocked_clients`: blocks the clients of those servers, and checks what the nodes hold for them.
- `redis_data`: data of every type, and real servers to move it from and to.
- `redis_comparison`: the same commands to a real Redis and to such a server.
"""
