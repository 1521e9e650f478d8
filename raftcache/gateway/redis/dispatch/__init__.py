"""Takes the commands of Redis clients to the replicas that serve them: in order within each slot, and each write at
most once.

This package runs on the node to which the client is connected.

- `detached`: runs commands that have arrived without a Redis connection.
- `direct_reads`: answers the point reads of idle connections without slot requests, queues or the dispatcher.
- `starting`: validates and starts the commands of one client. Start here.
- `client`: `RedisClient`, the object that commands receive.
- `pipeline_limits`: bounds what one client may have in flight.
- `database_kind`: tracks whether a client's databases are pinned.
- `ordering`: holds commands and messages back until a client's earlier commands have finished.
- `serving`: runs commands such as PING on this node.
- `multi_shard`: runs commands that read whole shards, such as SCAN.
- `multi_slot`: divides commands such as MGET by slot, and merges their replies.
- `slot_queues`: keeps one request per database and slot in flight for each connection.
- `dispatcher`: sends the requests of all connections to the leaders, and retries them.
- `local_reads`: serves the dispatcher's reads from this node's replicas.
- `read_indexes`: lets the reads of one event-loop iteration share a read index.
- `senders`: the ways in which a request travels. Each builds its attempts and reads their replies.
- `write_queue`: holds writes until a session has a sequence number for them.
- `merging`: makes one request of several, and combines the short writes of different connections.
- `call_transfer`: carries large calls to the leader in pieces, and long scripts by their hash.
- `attempts`: detects requests whose leader is gone.
- `slot_request`: the request that passes through all of these, and the session that numbers it.
"""
