"""Whether this node's disk and memory have room, and what is refused while they have none.

    bytes free   < storage.disk_free_bytes_min     writes are refused, leaderships go to nodes with room; reads and votes go on
                 < an eighth of that               live states are not flushed, and the log takes no clients' data at all
    log          full or cramped                   as below the minimum; when cramped, deletes are refused as well
    memory free  < its reserve                     as below the minimum, until a quarter more is free (hysteresis)
                 < a quarter of that               the log takes no clients' data: a follower's state would go on growing

The last eighth is for the live states: a flush that fails would cost the state, and with it the vote.
"""

from raftcache.shard.env import Env
from raftcache.shard.raft_groups.log_writer import LogWriter
from raftcache.shard.replica.replica import Replica
from raftcache.shard.settings import MIB


def is_disk_starved(env: Env) -> bool:
    """Whether the disk has no room for a flush of a live state."""
    return env.disk_free() < env.settings.disk_free_bytes_min // 8


def usable_bytes(env: Env) -> int:
    """Returns the free disk space in bytes beyond `storage.disk_free_bytes_min`, or 0 if there is none."""
    return max(0, env.disk_free() - env.settings.disk_free_bytes_min)


class SpaceGuard:
    """See the module. One per node; everything runs on the loop."""

    def __init__(self, env: Env, log: LogWriter) -> None:
        self.write_refusal = ""
        """Why writes are refused; empty while they are taken."""
        self.disk_low = self.memory_low = ""
        """The two possible reasons."""
        self.refuses_deletes = False
        """Deletes are refused as well: the log has used up the room that it keeps for them."""
        self._env = env
        self._log = log
        self._disk_starved = ""

    def delete_refusal(self, replica: Replica) -> str:
        """Why this leader proposes no removals either; empty while it does."""
        return (self.write_refusal or replica.short) if self.refuses_deletes or replica.jammed else ""

    def free_bytes(self) -> int:
        """Returns how many more bytes this node can store before it refuses writes, or 0 if it refuses them now."""
        return 0 if self.write_refusal else usable_bytes(self._env)

    def check_disk(self) -> None:
        """Looks at the disk, once a second."""
        env, log = self._env, self._log
        free, floor = env.disk_free(), env.settings.disk_free_bytes_min
        self._disk_starved = f"{free} bytes are free" if is_disk_starved(env) else ""
        # A log that is starved of memory says nothing about the disk.
        low = ("" if log.full_reason == log.starved_reason else log.full_reason) or (
            "the log has no room" if log.wal.full else ""
        )
        if not low and free < floor:
            low = f"{free / MIB:.0f} MiB are free, less than storage.disk_free_bytes_min ({floor / MIB:.0f} MiB)"
        self.refuses_deletes = bool(low) and log.wal.is_low_on_space
        if low and not self.disk_low:
            self.disk_low = f"the disk of this node is full: {low}; writes are refused until there is room"
            env.observer.event("disk_low", reason=self.disk_low)
        elif not low and self.disk_low:
            self.disk_low = ""
            env.observer.event("disk_recovered")
        self.check_memory()

    def check_memory(self) -> None:
        """Looks at the memory, with each tick: it fills faster than a disk."""
        env = self._env
        free, reserve = env.memory_free(), env.settings.memory_reserve_bytes
        if free < reserve and not self.memory_low:
            self.memory_low = (
                f"the memory of this node is full: less than {reserve // MIB} MiB are left; writes are refused until there is "
                "room: delete keys, move shards away, or raise limits.memory_bytes_max or the container's limit"
            )
            env.observer.event("memory_low", reason=self.memory_low)
        elif self.memory_low and free >= reserve + reserve // 4:
            self.memory_low = ""
            env.observer.event("memory_recovered")
        self.write_refusal = self.disk_low or self.memory_low
        self._log.starved_reason = self._disk_starved or (self.memory_low if free < reserve // 4 else "")
