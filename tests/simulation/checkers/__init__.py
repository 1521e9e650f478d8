"""The invariants that every seed must keep.

- `invariants`: Raft's safety and the durability of votes and acknowledgements, checked after every event.
- `durability`: what a power cut at this moment would leave on a node's disk.
- `checkpoints`: a checkpoint fits on its disk, is whole and stays so, and no damaged or refused state is opened.
- `discards`: nothing depends on a state that is deleted to make room for a snapshot.
- `change_feed`: a replica's change notifications agree with its records.
- `limits`: queues, caches and the log stay within their limits.
- `quiescence`: a quiesced replica notices that it has lost its leader or its majority.
- `read_index`: a follower's read index is recent, and a quorum has confirmed it.
- `splits`: each slot has one owner, and a child continues exactly where its parent has closed.
- `client_cache`: a read from a client's cache is never stale, and a write waits for at most one delegation.
- `history`: what clients saw is linearizable.
- `liveness`: every shard commits again once a majority has healed.
- `convergence`: all replicas become equal once all faults have ended.
- `space_counts`: the numbers that decide evictions and refusals agree with a recount from the records.
- `tolerance`: any one node can be killed if the status says so.
"""
