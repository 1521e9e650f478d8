"""`--follow`: copies a running server, and then applies its writes until the user switches over.

The running command is called the *follower*. In both directions it empties the destination, copies, shows its lag, and
ends with exit code 0 only if the writers have stopped and the copy is equal.

- `inbound`: from Redis into the cluster.
- `outbound`: from the cluster into Redis, or into another cluster.
- `switchover`: decides when a follower may end.
- `seal`: keeps other writers out of a cluster that is the destination.
- `progress`: the lines that show the lag.
- `server_time`: estimates the clocks of the two sides.

Imports point down this list.
"""
