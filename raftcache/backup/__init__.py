"""Saves, verifies and restores backups of a running cluster, and converts namespaces. `storage.backup` has the format.

- `on_demand`: makes a single backup, and deletes the ones that it displaces.
- `schedule`: makes, verifies and reports one backup in each period of a schedule.
- `interval`: tells the cluster how often to expect a backup.
- `retention`: names backups by their time, and deletes the old ones.
- `selection`: chooses a backup by its name or time.
- `convert`: copies a namespace into one of the other kind, pinned or sharded.
- `live_copy`: reads the records of one namespace from a running cluster.
- `save`: copies every shard of a running cluster into a backup.
- `namespace_restore`: restores namespaces of a backup into a cluster that is in use.
- `restore`: verifies a backup and writes its keys into a new cluster.
- `loader`: copies saved records into a cluster, for both kinds of restore and for a conversion.
- `restore_space`: estimates whether those records fit on the disks.

Imports point down this list. Nothing here prints or asks: the caller passes a `toolkit.reporter.Reporter` for that.
"""
