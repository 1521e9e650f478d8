"""The commands that show and change a running cluster through its admin service.

- `init`: `raftcache init`, which creates a cluster from fresh nodes.
- `status`: `raftcache status`.
- `status_view`: looks up nodes and shards in a cluster's status, and formats it as tables and JSON.
- `findings_view`: formats the problems and notices at the top of the status.
- `events`: `raftcache events`.
- `node`: `raftcache node`, which adds, drains, replaces and removes nodes.
- `shard`: `raftcache shard list` and `locate`.
- `replicas`: `raftcache shard replicas`, which changes the members of one shard.
- `leader`: `raftcache shard transfer-leader`.
- `jobs`: `raftcache jobs`, and the options of every command that submits a job.
- `job_view`: formats jobs, and waits for one to end.
- `settings`: `raftcache cluster show` and `set`.
- `namespace`: `raftcache namespace`.
"""
