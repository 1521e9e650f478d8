"""The background work that the leader of the catalog (shard 0) does for the whole cluster.

- `controller`: starts the parts below when this node becomes the catalog's leader, and stops them when its term ends.
- `job_runner`: advances the open jobs, such as replica moves, drains and decommissions.
- `node_replacement`: replaces a member automatically when a new node appears with its name and address.
- `quota_allocator`: sends each shard its share of the namespaces' limits.
- `quota_shares`: the arithmetic that divides one limit over the shards.
- `balancer`: rebuilds lost replicas, spreads replicas and leaders evenly over the nodes, and decides on splits.

Every write is a compare-and-swap, on the cluster metadata or on a shard's quota shares. So a deposed leader does no
harm, and a new one has nothing to recover. Quota shares are not in the cluster metadata: they change too often, and a
new leader reads them from the shards.
"""
