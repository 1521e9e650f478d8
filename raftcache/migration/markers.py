"""What an import with `--follow` keeps in the cluster while it runs, and what is therefore not data."""

MARKER_PREFIX = b"raftcache-follow:"
"""The beginning of the one key of its own that the follower has in each database. A killed follower leaves it behind."""
MARKER_MEANING = "an import with --follow is running here or was killed, so keys may be missing or have wrong TTLs"
HELD_DEADLINE_MS = 4_321_000_000_000
"""The deadline, in the year 2106, of the keys and hash fields that a follower keeps from expiring."""
