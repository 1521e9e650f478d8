"""A node's part in the shape of its cluster: which nodes, shards, replicas and namespaces there are.

- `subsystem`: puts these modules together with `shard.reconcile`, `shard.split` and the controller.
- `namespace_sync`: brings the list of namespaces to the shards, and finds out when they have it.
- `job_progress`: how far the jobs and snapshots have got, and how long they will take.
- `restarts`: announces a shutdown to the other members, so that they can tell a planned restart from a failure.
"""
