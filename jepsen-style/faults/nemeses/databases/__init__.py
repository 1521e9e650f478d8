"""Nemeses that work on a whole Redis database.

- `commands`: an administrator's commands on the database of the workload `database`, recorded in the history.
- `changes`: the nemeses that run these commands amid faults.
- `small_disks`: a database fills the disks, and deleting its keys must make the cluster writable again.
- `lost_write`: a leader computes writes from records whose last write its disk has lost.
- `stuck_follower`: the status must not count on a follower that cannot catch up.

The last two have a database of their own, so they run beside any workload.
"""

from faults.nemeses.databases import changes, lost_write, small_disks, stuck_follower

__all__ = ["changes", "lost_write", "small_disks", "stuck_follower"]
