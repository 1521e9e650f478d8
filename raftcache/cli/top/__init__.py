"""`raftcache cluster top`: the live rates of a cluster.

Each node computes its own rates over windows of 5 s, for this command and for the web console. So the first sample
needs no wait, and a node that restarts causes no false peak.

- `commands`: the command, which polls the cluster.
- `view`: formats one sample as JSON and as tables.
- `keyboard`: lets the key `q` end the command.
"""
