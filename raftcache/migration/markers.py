"""What a follower keeps in the cluster while it runs, and what `--verify` therefore must not count as a difference."""

from raftcache.client.sync_client import Client
from raftcache.toolkit import signals

MARKER_PREFIX = b"raftcache-follow:"
"""The beginning of the one key of its own that a follower has in each database. It renames the key about once a second."""
HELD_DEADLINE_MS = 4_321_000_000_000
"""The deadline, in the year 2106, of the keys and hash fields that a follower keeps from expiring."""
RENAME_WAIT_SECONDS = 5.0


def is_follower_running(client: Client) -> bool:
    """Returns whether a follower renames its marker in the namespace of `client`. A killed one leaves it unchanged."""

    def markers() -> list[bytes]:
        return [entry.key for entry in client.scan(prefix=MARKER_PREFIX, keys_only=True)]

    if before := markers():
        for seconds in signals.short_timeouts(RENAME_WAIT_SECONDS):
            signals.sleep(seconds)
            if markers() != before:
                return True
    return False
