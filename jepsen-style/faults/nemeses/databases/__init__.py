"""Nemeses that work on a whole Redis database.

- `commands`: an administrator's commands on the database of the workload `database`, recorded in the history.
- `changes`: the nemeses that run these commands amid faults.
- `small_disks`: a database fills the disks, and deleting its keys must make the cluster writable again.
- `lost_write`: a leader computes writes from records whose last write its disk has lost.
- `stuck_follower`: the status must not count on a follower that cannot catch up.

The last two have a database of their own, so they run beside any workload.

What each nemesis requires
--------------------------
- `flush`, `drop`: FLUSHDB runs, or the namespace is dropped and recreated. No old key reappears, and no later write is
  lost.
- `convert`: `raftcache namespace convert` runs while writers wait and readers continue. Every key remains linearizable,
  even on the node that missed the conversion.
- `backup`: A backup is killed after its first shard, resumed after a conversion, and restored under another name. Each
  restored key has a value that it had during the backup.
- `revoke`: A user is granted read permission on the database, and then loses it. The user never reads another
  namespace. After 2 s, nodes that confirmed the revocation deny all of the user's reads.
- `lost-write`: Records in a running leader's file revert to their previous, valid contents. A client increments a
  number in them, and then a node or link fails. After the repair, every node has the acknowledged number.
- `stuck-follower` (requires root): A follower needs a snapshot, but no disk has space for it until later. Once the
  status reports that a node may fail, the shard survives the loss of its leader.
- `small-disks` (requires root): Data fills the disks during large commands and restarts. All nodes start, and writes
  resume once the data is deleted.

`lost-write` reverts individual records, not whole pages. No run restores an entire cluster.
"""

from faults.nemeses.databases import changes, lost_write, small_disks, stuck_follower

__all__ = ["changes", "lost_write", "small_disks", "stuck_follower"]
