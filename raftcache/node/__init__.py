"""One node of a cluster: it puts the shards' parts and the controller together, and is what the gateways and the server
talk to.

- `node`: the node's life cycle, from an empty data directory to membership in a cluster.
- `engine`: steps all replicas of a member in each event-loop iteration.
- `topology`: spreads the cluster metadata, and makes the shards match it.
- `status`: what a node reports about itself and its replicas.
- `outages`: reports when another member goes down, and when it is back.
- `replica_reader`: lets a protocol server read the keys of a replica on this node, without waiting.
- `lease_reads`: answers gets immediately while this node holds the leader's lease.
- `namespaces`: lets a protocol server change the list of namespaces for its clients.
- `auth_sync`: gives the authorizer the current users and roles, and notices when they may be out of date.
- `admin`: the calls of operators, which any node answers for the whole cluster.
"""
