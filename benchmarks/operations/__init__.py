"""Programs that each measure an operation on a cluster.

- `backup`: the speed of save and restore, and their effect on clients.
- `large_cluster`: what hundreds of nodes and thousands of shards cost each node.
- `planner`: the moves and the CPU time of healing and balancing in a large cluster.
- `split`: what clients notice of a shard split, and what three more nodes bring.
"""
