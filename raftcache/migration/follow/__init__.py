"""`--follow`: copies a running server, and then applies its writes until it is stopped.

- `inbound`: from Redis into the cluster.
- `progress`: the lines that show the lag.
- `server_time`: estimates the clocks of Redis and of the cluster.
"""
