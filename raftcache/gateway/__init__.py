"""The gateway: serves clients over gRPC and the Redis protocol, and turns their calls into requests for the node.

Subpackages, one per protocol. Neither imports the other:
- `grpc`: the gRPC server and its key-value and admin services.
- `redis`: the server for the Redis protocol.

Modules that both share:
- `gateway`: `Gateway`, with the node, the limits and the checks that every operation passes.
- `listener`: the client ports, and the limits on the connections, calls and memory of all clients.
- `caller`: the client that made a call, and the names in its certificate.
- `traffic`: counts the operations of gRPC clients, and remembers their slow calls.
- `lease_access`: checks a user's rights on the keys and the lock of a lease.
- `routes`: which shard owns a slot, and which node leads it.
- `namespace_refresh`: asks the catalog before a namespace is reported as missing.
- `fanout`: runs the calls that ask whole shards, such as scans.

To add a protocol, write its connection as a `listener.ServedConnection`, which gives it limits, TLS and a graceful
stop. Then add its address to the settings in `[listen]`, and its listener to the `server` package.
"""
