"""`raftcache dev`: a development cluster of several processes on this machine.

- `commands`: `raftcache dev` and its subcommands, such as `ps`, `kill` and `stop`.
- `cluster`: chooses ports, starts and stops the node processes, and initializes the cluster.
- `lock`: the file lock that lets only one command at a time change a development cluster.
- `logs`: prints the logs of the nodes, merged by time.

The state files of development clusters are in `raftcache.toolkit.dev_state`, because every command reads them to
find its default endpoints.
"""
