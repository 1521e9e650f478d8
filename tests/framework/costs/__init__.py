"""The costliest requests, and nodes that measure what a request costs them.

A *load* is a set of requests that are sent together. A *turn* is one iteration of a node's event loop.

- `redis_commands`: the costliest loads of every Redis command.
- `redis_collections`: the loads of the Redis commands on large collections.
- `rpcs`: the costliest loads of every gRPC method and every path of the admin port.
- `metered_node`: a node process that measures its costliest turn.
- `counted_node`: a metered node that also counts function calls.
- `object_counts`: a node process that counts its objects and its garbage.
- `measuring`: starts such a node, and returns what a load costs it.
"""
