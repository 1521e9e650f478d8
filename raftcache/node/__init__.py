"""One node of a cluster: it puts the shards' parts and the controller together, and is what the gateways and the server
talk to.

- `node`: the node's life cycle, from an empty data directory to membership in a cluster.
- `engine`: builds the parts of a member, and steps all its replicas in each event-loop iteration.
- `status`: what a node reports about itself and its replicas.
- `recovery_progress`: what a node is still doing after its start, and how long that will take.
- `job_progress`: how far the jobs and snapshots have got, and how long they will take.
- `restarts`: announces a shutdown to the other members, so that they can tell a planned restart from a failure.
- `outages`: reports when another member goes down, and when it is back.
- `replica_reader`: lets a protocol server read the keys of a replica on this node, without waiting.
- `lease_reads`: answers gets immediately while this node holds the leader's lease.
- `namespace_sync`: brings the list of namespaces to the shards, and finds out when they have it.
- `namespaces`: lets a protocol server change the list of namespaces for its clients.
- `auth_sync`: gives the authorizer the current users and roles, and notices when they may be out of date.
- `admin`: the calls of operators, which any node answers for the whole cluster.
"""
