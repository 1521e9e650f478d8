"""The commands that save, verify and restore backups, that convert namespaces, and that rescue the data of a lost cluster.

- `commands`: `raftcache backup save`, `schedule`, `expect`, `list`, `verify` and `restore`.
- `keys`: `raftcache backup keygen`, and the options that name a key file.
- `save`: copies every shard of a running cluster into a backup.
- `schedule`: makes, verifies and reports one backup in each period of a schedule.
- `interval`: tells the cluster how often to expect a backup.
- `retention`: names backups by their time, and deletes the old ones.
- `selection`: chooses a backup by its name or time.
- `restore`: verifies a backup and writes its keys into a new cluster.
- `namespace_restore`: restores namespaces of a backup into a cluster that is in use.
- `convert`: `raftcache namespace convert`, which copies a namespace into one of the other kind.
- `live_copy`: reads the records of one namespace from a running cluster.
- `loader`: copies saved records into a cluster, for both kinds of restore and for a conversion.
- `restore_space`: estimates whether those records fit on the disks.
- `recover`: `raftcache debug recover`, which builds a backup from the data directories of stopped nodes.
"""
