"""The state that Redis commands work with: that of one client, and that which the clients of a node share.

Of one client:
- `client_socket`: its network connection, as far as commands can see and close it.
- `access`: its user, and the checks of its commands against that user's rights.
- `client_state`: its protocol, database and subscriptions, and the queue of its replies.
- `multi`: the keys that it has watched and the commands that it has queued since MULTI.
- `multi_outline`: whether those commands can be atomic, and when each of them runs.

Of the node:
- `env`: extends `ExecutionEnv` with the gateway, the client limits and the statistics.
- `services`: bundles the services below for the commands.
- `databases`: maps Redis databases to namespaces.
- `pubsub`: subscriptions, messages and keyspace events.
- `topology`: the cluster in the terms of a Redis Cluster.
- `scan_cursors`: the positions for which the cursors of SCAN stand.
- `broadcast`: calls an RPC on all nodes, for settings, the topology and the script cache.
- `monitors`: records commands for MONITOR, and sends them to its clients.
- `slow_log`: the latest commands that took long.
- `stats`: the counters that INFO reports.
"""
